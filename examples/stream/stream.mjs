// A small stream client for Node.js and browsers, without dependencies. docs/use/streams.md shows how to use it.

export async function connect(url, key, { heartbeatMs = 5000 } = {}) {
  const socket = new WebSocket(url, "trimaran.v1.json");
  const pending = new Map(), handlers = new Map();
  const write = (...frames) => socket.send(JSON.stringify(frames));
  const errorOf = (problem) => Object.assign(new Error(problem.detail), problem);
  let lastId = 0, silentBeats = 0, ping, ended;
  const { promise: failed, resolve: fail } = Promise.withResolvers();

  function call(type, ...rest) {
    return new Promise((resolve, reject) => {
      if (ended) throw errorOf({ ...ended, outcome: "not_done" });
      write([type, ++lastId, ...rest]);
      pending.set(lastId, { resolve, reject });
    });
  }

  function end(problem) {
    if (ended) return;
    ended = problem;
    clearInterval(heartbeat);
    pending.forEach(({ reject }) => reject(errorOf({ ...problem, outcome: "unknown" })));
    fail(errorOf(problem));
    socket.close();
  }

  const heartbeat = setInterval(() => {
    if (++silentBeats > 3) end({ detail: `${url} does not respond` });
    else ping?.().catch(() => {});
  }, heartbeatMs);

  socket.onmessage = ({ data }) => {
    silentBeats = 0;
    for (const [type, id, payload] of JSON.parse(data)) {
      if (type === "messages") payload.messages.forEach(handlers.get(id));
      else if (type === "unsubscribed") fail(errorOf(payload));
      else if (type === "draining") fail(new Error("the node is shutting down"));
      else if (type === "closing") end(payload);
      else if (type === "hello" || type === "ok") pending.get(id)?.resolve(payload);
      else if (type === "error") pending.get(id)?.reject(errorOf(payload));
      if (type === "ok" || type === "error") pending.delete(id);
    }
  };
  socket.onerror = () => end({ detail: `the connection to ${url} failed` });
  socket.onclose = ({ code }) => end({ detail: `the stream closed with ${code}` });

  await new Promise((resolve, reject) => pending.set(0, { resolve, reject }));
  ping = () => call("ping");
  if (key) await call("auth", key);

  // Runs `handle` for up to `credit` messages at a time. A message is acked if `handle` succeeds.
  // If it throws, the message returns after a second, and after twice as long each further time, up to a minute.
  function subscribe(queue, credit, handle) {
    const id = lastId + 1;
    handlers.set(id, async (message) => {
      const receipts = [message.receipt];
      let settle = ["ack", 0, queue, { receipts }];
      try {
        await handle(message);
      } catch (error) {
        settle = ["nack", 0, queue, { receipts, reason: String(error).slice(0, 300).toWellFormed() }];
      }
      if (!ended) write(settle, ["credit", 0, id, 1]);
    });
    return call("subscribe", queue, { credit, body_json: true, one_per_group: true });
  }

  return { call, subscribe, failed, close: () => end({ detail: "the stream was closed" }) };
}
