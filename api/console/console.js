// Progressive enhancement: live updates, chart readouts and keyboard shortcuts. Every page works without this script.

const REFRESH_MS = 3000;
const TIMEOUT_MS = 10000;
const CLUSTER_PAGE = new URL("cluster", document.currentScript.src); // relative, since there may be a path prefix
const freeze = document.getElementById("freeze");
const outdated = document.getElementById("outdated");
let isFrozen = false;
let rounds = 0;
let shownRound = 0;
let shownAt = new Date();

/** Whether the user is interacting with this part of the page, in which case it must not be replaced. */
function isInUse(part) {
  const selection = getSelection();
  return (
    part.querySelector("details[open]:not(.fold), form :focus, .pick :checked, :active, .cursor[d]") !== null ||
    (part.id === "selection" && document.querySelector(".pick :checked") !== null) ||
    (!selection.isCollapsed && part.contains(selection.anchorNode))
  );
}

/** Show why the page is out of date, so that old numbers are never mistaken for current ones. An empty reason hides the banner. */
function warn(why) {
  outdated.hidden = !why;
  const text = why && `${why}. This page was last updated at ${shownAt.toISOString().slice(11, 19)} UTC.`;
  if (outdated.textContent !== text) outdated.textContent = text;
}

/** Replace each live part of the page with its current version, and preserve the focus. */
async function refresh() {
  if (document.hidden || isFrozen || !document.querySelector("header nav a")) return;
  const isLive = document.querySelector("#page [data-live]"); // otherwise only the frame is live, and any page can supply it
  const round = ++rounds;
  let response, text;
  try {
    response = await fetch(isLive ? location.href : CLUSTER_PAGE, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    text = await response.text();
  } catch {
    document.body.dataset.lost = "true"; // the next round tries again
    return warn("This node is not responding; every other node also serves the console");
  }
  delete document.body.dataset.lost;
  const fresh = new DOMParser().parseFromString(text, "text/html");
  if (response.redirected) return warn("You are signed out: reload to sign in");
  if (!response.ok) return warn(fresh.querySelector("h1")?.textContent ?? `The node responded with status ${response.status}`);
  if (isFrozen || round < shownRound) return; // a response may overtake an earlier one
  shownRound = round;
  shownAt = new Date();
  warn("");
  if (isLive) document.title = fresh.title;
  for (const part of document.querySelectorAll("[data-live]")) {
    const other = fresh.querySelector(`[data-live="${part.dataset.live}"]`);
    if (!other || isInUse(part)) continue;
    for (const fold of part.querySelectorAll(".fold[open]")) fresh.getElementById(fold.id)?.setAttribute("open", "");
    if (part.innerHTML === other.innerHTML) continue;
    const links = () => [...part.querySelectorAll("a, button, input, summary, [tabindex]")];
    const active = document.activeElement;
    const position = links().indexOf(active);
    part.className = other.className;
    part.hidden = other.hidden;
    part.replaceChildren(...other.childNodes);
    // New rows move the others down, so prefer the same element to the same position.
    if (position >= 0) (links().find((each) => each.isEqualNode(active)) ?? links()[position])?.focus({ preventScroll: true });
  }
}

/** Refresh periodically while the page is visible, and less often if the node responds slowly. */
async function keepFresh() {
  const begun = performance.now();
  await refresh();
  setTimeout(keepFresh, Math.min(TIMEOUT_MS, Math.max(REFRESH_MS, 20 * (performance.now() - begun))));
}

setTimeout(keepFresh, REFRESH_MS);
document.addEventListener("visibilitychange", refresh);

freeze.hidden = false;
freeze.addEventListener("click", () => {
  isFrozen = !isFrozen;
  freeze.textContent = isFrozen ? "Resume updates" : "Pause updates";
  freeze.classList.toggle("warn", isFrozen);
  refresh();
});

/** Show the values of one sample in all charts. `null` selects the latest sample. */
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
    else cursor.setAttribute("d", `M${pick(charts.dataset.positions)},0V100`);
  }
}

const positionsOf = (chart) => chart.closest(".charts").dataset.positions.split("|");
document.addEventListener("pointermove", (event) => {
  const chart = event.target.closest?.(".charts svg");
  if (!chart) return point(null);
  const { x } = new DOMPoint(event.clientX, 0).matrixTransform(chart.getScreenCTM().inverse());
  const distances = positionsOf(chart).map((position) => Math.abs(position - x));
  point(distances.indexOf(Math.min(...distances)));
});
document.addEventListener("focusout", () => point(null));

/** Shortcuts: "/" searches, "p" pauses updates, the arrow keys move along a chart, and "g" plus a letter opens a page. */
let isAfterG = false;
document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input:not([type=checkbox]), textarea, select")) return;
  if (event.key === "/") {
    const field = document.querySelector("input[type=search]");
    if (field) {
      event.preventDefault();
      field.focus();
      field.select();
    }
  } else if (isAfterG) {
    document.querySelector(`[data-letter="${CSS.escape(event.key)}"]`)?.click();
  } else if (event.key === "p") {
    freeze.click();
  } else if (event.target.matches(".charts svg") && ["ArrowLeft", "ArrowRight"].includes(event.key)) {
    const last = positionsOf(event.target).length - 1;
    point(Math.max(0, Math.min(last, (pointed ?? last) + (event.key === "ArrowLeft" ? -1 : 1))));
  }
  isAfterG = event.key === "g";
});

/** Select rows: all at once, or a range with the shift key. The list stops updating while rows are selected. */
let lastPicked = null;
document.addEventListener("click", (event) => {
  const box = event.target;
  if (!box.matches(".pick input")) return;
  const boxes = [...document.querySelectorAll("td.pick input")];
  const all = document.querySelector("th.pick input");
  const [from, to] = [boxes.indexOf(lastPicked), boxes.indexOf(box)].sort((a, b) => a - b);
  const range = box === all ? boxes : event.shiftKey && from >= 0 ? boxes.slice(from, to + 1) : [];
  for (const each of range) each.checked = box.checked;
  lastPicked = box;
  const count = boxes.filter((each) => each.checked).length;
  all.checked = count > 0 && count === boxes.length;
  all.indeterminate = count > 0 && count < boxes.length;
  document.getElementById("selected").textContent = count ? `${count} selected. The list is not updated meanwhile.` : "";
});

/** Submit a filter form as soon as its selection changes. */
for (const field of document.querySelectorAll("select[data-auto]")) {
  field.addEventListener("change", () => field.form.requestSubmit());
}
