// The job handler of tests/push/job_handlers.py, in Express. It stops working when its client disconnects.
import { setTimeout } from "node:timers/promises";
import express from "express";

const app = express();
app.post("/", express.text(), async (request, response) => {
  const attempt = request.get("trimaran-attempt");
  for (let step = 0; step < 4; step++) {
    response.write(".".repeat(5000));
    await setTimeout(150);
    if (response.destroyed) return;
  }
  if (request.body === "crash" && attempt === "1") throw new Error("the handler has crashed");
  console.log(`done ${request.body} ${attempt}`);
  response.end();
});
app.listen(Number(process.argv[2]), "127.0.0.1");
