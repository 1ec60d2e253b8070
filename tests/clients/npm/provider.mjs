// A real OpenID provider on loopback. It prints its issuer URL. Tests add clients and accounts with PUT requests.
// It has its own pages, because those of the library load a font from the internet.
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import express from "express";
import Provider from "oidc-provider";

const app = express();
const server = app.listen(0, "127.0.0.1");
await once(server, "listening");
const issuer = `http://127.0.0.1:${server.address().port}`;
const accounts = new Map();
const provider = new Provider(issuer, {
  jwks: { keys: [generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" })] },
  cookies: { keys: [randomUUID()] },
  claims: { email: ["email", "email_verified"], profile: ["name"], groups: ["groups"] },
  conformIdTokenClaims: false, // put the claims into the ID token
  pkce: { required: () => true },
  features: { devInteractions: { enabled: false }, rpInitiatedLogout: { enabled: false } },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...accounts.get(sub) }) }),
  renderError: (context, error) => (context.body = error),
});

app.put("/clients/:id", express.json(), async (request, response) => {
  await provider.Client.adapter.upsert(request.params.id, { client_id: request.params.id, ...request.body });
  response.end();
});
app.put("/accounts/:id", express.json(), (request, response) => {
  accounts.set(request.params.id, request.body);
  response.end();
});
app.get("/interaction/:id", (_, response) => {
  response.send(`<!doctype html><title>Provider</title><link rel="icon" href="data:,">
    <form method="post"><input name="account"><button>Continue</button></form>`);
});
app.post("/interaction/:id", express.urlencoded(), async (request, response) => {
  const accountId = request.body.account;
  if (!accounts.has(accountId)) {
    const refusal = { error: "access_denied", error_description: "The account is not assigned to this application" };
    return provider.interactionFinished(request, response, refusal);
  }
  const { params } = await provider.interactionDetails(request, response);
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  await provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
});
app.use(provider.callback());
console.log(issuer);
