// What pages do beyond being pages: parts of them stay up to date, and keys lead to them. They are whole without it.

const EVERY_MS = 3000;
const PATIENCE_MS = 10000;
const CLUSTER_PAGE = new URL("cluster", document.currentScript.src); // relative, since there may be a path prefix
const freeze = document.getElementById("freeze");
const outdated = document.getElementById("outdated");
let isFrozen = false;
let rounds = 0;
let shownRound = 0;
let shownAt = new Date();

/** Whether somebody is about to use what is in there: it must not change under their hands. */
function isInUse(part) {
  const selection = getSelection();
  return (
    part.querySelector("details[open], form :focus, :active, .cursor[d]") !== null ||
    (!selection.isCollapsed && part.contains(selection.anchorNode))
  );
}

/** Say that the page is not up to date, and why: old numbers must never pass for new ones. */
function warn(why) {
  outdated.hidden = !why;
  const text = why && `${why}. This page is as of ${shownAt.toISOString().slice(11, 19)} UTC.`;
  if (outdated.textContent !== text) outdated.textContent = text;
}

/** Put the newest version of each living part in its place, and leave the focus where it was. */
async function refresh() {
  if (document.hidden || isFrozen || !document.querySelector("header nav a")) return;
  const isLive = document.querySelector("#page [data-live]"); // else only the frame is, which any page has
  const round = ++rounds;
  let answer, text;
  try {
    answer = await fetch(isLive ? location.href : CLUSTER_PAGE, { signal: AbortSignal.timeout(PATIENCE_MS) });
    text = await answer.text();
  } catch {
    document.body.dataset.lost = "true"; // the next round tries again
    return warn("This node does not answer; any other has the console too");
  }
  delete document.body.dataset.lost;
  const fresh = new DOMParser().parseFromString(text, "text/html");
  if (answer.redirected) return warn("You are signed out: reload to sign in");
  if (!answer.ok) return warn(fresh.querySelector("h1")?.textContent ?? `The answer was ${answer.status}`);
  if (isFrozen || round < shownRound) return; // an answer may overtake an earlier one
  shownRound = round;
  shownAt = new Date();
  warn("");
  if (isLive) document.title = fresh.title;
  for (const part of document.querySelectorAll("[data-live]")) {
    const other = fresh.querySelector(`[data-live="${part.dataset.live}"]`);
    if (!other || isInUse(part) || part.innerHTML === other.innerHTML) continue;
    const links = (root) => [...root.querySelectorAll("a, button, summary, [tabindex]")];
    const focused = links(part).indexOf(document.activeElement);
    part.className = other.className;
    part.replaceChildren(...other.childNodes);
    if (focused >= 0) links(part)[focused]?.focus({ preventScroll: true });
  }
}

/** Refresh again and again, as long as the page is seen; less often if the node takes long for it. */
async function keepFresh() {
  const begun = performance.now();
  await refresh();
  setTimeout(keepFresh, Math.min(PATIENCE_MS, Math.max(EVERY_MS, 20 * (performance.now() - begun))));
}

setTimeout(keepFresh, EVERY_MS);
document.addEventListener("visibilitychange", refresh);

freeze.hidden = false;
freeze.addEventListener("click", () => {
  isFrozen = !isFrozen;
  freeze.textContent = isFrozen ? "Frozen: go live" : "Freeze page";
  freeze.classList.toggle("warn", isFrozen);
  refresh();
});

/** Have all charts tell their values at one sample; without one, at the last. */
let pointed = null;
function point(sample) {
  const charts = document.querySelector(".charts");
  if (!charts || sample === pointed) return;
  pointed = sample;
  const pick = (list) => list.split("|").at(sample ?? -1);
  for (const value of charts.querySelectorAll("[data-values]")) value.textContent = pick(value.dataset.values);
  for (const when of charts.querySelectorAll(".when")) when.textContent = `at ${pick(charts.dataset.times)}`;
  for (const cursor of charts.querySelectorAll(".cursor")) {
    if (sample === null) cursor.removeAttribute("d");
    else cursor.setAttribute("d", `M${pick(charts.dataset.places)},0V100`);
  }
}

const placesOf = (chart) => chart.closest(".charts").dataset.places.split("|");
document.addEventListener("pointermove", (event) => {
  const chart = event.target.closest?.(".charts svg");
  if (!chart) return point(null);
  const { x } = new DOMPoint(event.clientX, 0).matrixTransform(chart.getScreenCTM().inverse());
  const distances = placesOf(chart).map((place) => Math.abs(place - x));
  point(distances.indexOf(Math.min(...distances)));
});
document.addEventListener("focusout", () => point(null));

/** Search with "/", freeze with "p", walk along a chart with the arrows, go to a page with "g" and its letter. */
let isGoing = false;
document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, textarea, select")) return;
  if (event.key === "/") {
    const field = document.querySelector("input[type=search]");
    if (field) {
      event.preventDefault();
      field.focus();
      field.select();
    }
  } else if (isGoing) {
    document.querySelector(`[data-letter="${CSS.escape(event.key)}"]`)?.click();
  } else if (event.key === "p") {
    freeze.click();
  } else if (event.target.matches(".charts svg") && ["ArrowLeft", "ArrowRight"].includes(event.key)) {
    const last = placesOf(event.target).length - 1;
    point(Math.max(0, Math.min(last, (pointed ?? last) + (event.key === "ArrowLeft" ? -1 : 1))));
  }
  isGoing = event.key === "g";
});

/** Lists are chosen anew as soon as something else is wanted. */
for (const field of document.querySelectorAll("select[data-auto]")) {
  field.addEventListener("change", () => field.form.requestSubmit());
}
