/** A load of `make bench NAME=uses`: a new client sends many messages at once. The arguments are a queue and a count. */

import { Client } from "trimaran";

const [name, count] = process.argv.slice(2);
const queue = new Client().queue(name);
await Promise.all(Array.from({ length: Number(count) }, () => queue.send("m".repeat(1024))));
