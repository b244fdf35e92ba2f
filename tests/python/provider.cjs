// An OpenID Connect provider with new keys: node provider.cjs CERT KEY PORT. Prints its issuer once it listens.
// Everybody can sign in, and is in the group of their own name.
const { generateKeyPairSync } = require("node:crypto");
const { readFileSync } = require("node:fs");
const https = require("node:https");
const { Provider } = require("oidc-provider");

const [cert, key, port] = process.argv.slice(2);
const jwk = (...kind) => generateKeyPairSync(...kind).privateKey.export({ format: "jwk" });
const client = (id, algorithm) => ({
  client_id: id,
  client_secret: "secret",
  redirect_uris: ["https://console.example/done"],
  id_token_signed_response_alg: algorithm,
});
// The console is a public client, whose address is in CONSOLE.
const consoles = [process.env.CONSOLE].filter(Boolean).map((address) => (
  { client_id: "console", token_endpoint_auth_method: "none", redirect_uris: [address] }
));

const server = https.createServer({ cert: readFileSync(cert), key: readFileSync(key) });
server.listen(port, "127.0.0.1", () => {
  const issuer = `https://127.0.0.1:${server.address().port}`;
  const provider = new Provider(issuer, {
    clients: [client("izar", process.env.ALGORITHM), client("wiki", "PS256"), ...consoles],
    clientBasedCORS: () => true,
    jwks: { keys: [jwk("rsa", { modulusLength: 2048 }), jwk("ec", { namedCurve: "P-256" })] },
    claims: { openid: ["sub", "preferred_username", "groups"] },
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, preferred_username: sub, groups: [sub] }) }),
    ttl: { IdToken: (_, token) => (token.available.sub === "late" ? 1 : 600) },
  });
  server.on("request", provider.callback());
  console.log(issuer);
});
