/** A CommonJS program, which also imports the package as an ES module. */

import { Client } from "trimaran";

void import("trimaran").then(async (imported) => {
  const client: InstanceType<typeof imported.Client> = new Client();
  await client.request("PUT", "/v1/queues/required");
  const queue = client.queue("required");
  queue.consume(() => "reply");
  console.log(`${await queue.request("x")}, ${imported.Client === Client ? "one copy" : "two copies"}`);
  await client.close();
});
