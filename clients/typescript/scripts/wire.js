// Reads the OpenAPI document from standard input, and prints the types that the client uses: `src/wire.ts`.

import { json } from "node:stream/consumers";
import { fileURLToPath } from "node:url";
import openapiTS, { astToString } from "openapi-typescript";
import { format, resolveConfig } from "prettier";

const REQUESTS = ["Message", "Nack", "Receive", "SendsIn"];
const RESPONSES = [
  "Committed",
  "Delivered",
  "End",
  "Problem",
  "Published",
  "Queue",
  "Received",
  "Results",
  "Sent",
  "TemporaryKey",
];

const { openapi, info, components } = await json(process.stdin);
const names = new Set([...REQUESTS, ...RESPONSES]);
for (const name of names) {
  for (const [, other] of JSON.stringify(components.schemas[name]).matchAll(/schemas\/(\w+)/g)) names.add(other);
}
const schemas = Object.fromEntries([...names].sort().map((name) => [name, components.schemas[name]]));
const tree = await openapiTS({ openapi, info, components: { schemas } }, { defaultNonNullable: false });
const alias = (name, suffix) => `export type ${name.replace(/In$/, "")}${suffix} = components["schemas"]["${name}"];`;
const source = [
  "// Generated from the OpenAPI document by `make typescript-types`. Do not edit.\n",
  // Without the descriptions, only a change of the API changes the file.
  astToString(tree).replace(/^ *\/\*\*.*?\*\/\n/gms, ""),
  ...REQUESTS.map((name) => alias(name, "In")),
  ...RESPONSES.map((name) => alias(name, "Out")),
];
const filepath = fileURLToPath(new URL("../src/wire.ts", import.meta.url));
process.stdout.write(await format(source.join("\n"), { ...(await resolveConfig(filepath)), filepath }));
