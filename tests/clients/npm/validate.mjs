// Checks SNS messages with AWS's validator, and prints the results: node validate.mjs HOST MESSAGE…
import Validator from "sns-validator";

const [host, ...messages] = process.argv.slice(2);
const validator = new Validator({ test: (found) => found === host });
const check = (text) => new Promise((done) => validator.validate(text, (error) => done(error?.message ?? "valid")));
console.log(JSON.stringify(await Promise.all(messages.map(check))));
