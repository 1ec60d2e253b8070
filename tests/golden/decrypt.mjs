// Decrypts a store by docs/internals/storage.md#encryption alone: node decrypt.mjs KEY_FILE LOG_FOLDER < state.json
// The input has the state's stored values by key. All bytes are in hexadecimal. A wrong tag throws.

import { createDecipheriv, createHmac } from "node:crypto";
import { readFileSync, readdirSync } from "node:fs";

const [keyFile, logFolder] = process.argv.slice(2);
const bytes = (hex) => Buffer.from(hex, "hex");
const derive = (key, label) => createHmac("sha256", key).update(label).update(bytes("01")).digest();

function decrypt(key, record, associatedData) {
  const cipher = createDecipheriv("aes-256-gcm", derive(key, record.subarray(0, 8)), record.subarray(8, 20));
  cipher.setAAD(associatedData).setAuthTag(record.subarray(-16));
  return Buffer.concat([cipher.update(record.subarray(20, -16)), cipher.final()]).toString("hex");
}

const secret = bytes(readFileSync(keyFile, "utf8").match(/^trimaran-storage-key-(\w{64})/m)[1]);
const [logKey, stateKey] = [derive(secret, "trimaran log"), derive(secret, "trimaran state")];
const result = { id: derive(stateKey, "trimaran key id").subarray(0, 8).toString("hex"), log: "", state: {} };

for (const name of readdirSync(logFolder).sort()) {
  const file = readFileSync(`${logFolder}/${name}`);
  for (let number = 0; number * 4096 < file.length; number++) {
    const page = file.subarray(number * 4096, (number + 1) * 4096);
    if (page.some(Boolean)) result.log += decrypt(logKey, page, bytes(number.toString(16).padStart(16, "0")));
  }
}
for (const [key, record] of Object.entries(JSON.parse(readFileSync(0, "utf8")))) {
  result.state[key] = decrypt(stateKey, bytes(record), bytes(key));
}
process.stdout.write(JSON.stringify(result));
