// The console's sign-in against a provider that lists the scope `groups`, but refuses it to this client.
import assert from "node:assert/strict";

const visited = [];
const about = { authorization_endpoint: "https://provider.example/auth", scopes_supported: ["profile", "groups"] };
const browser = {
  navigator: { language: "en" },
  localStorage: {},
  sessionStorage: { removeItem: (name) => delete sessionStorage[name] },
  history: { replaceState() {} },
  location: { origin: "https://console.example", hash: "", assign: (url) => visited.push(url.searchParams) },
  fetch: async () => ({ json: () => about }),
};
for (const [name, value] of Object.entries(browser)) Object.defineProperty(globalThis, name, { value });

const oidc = await import("../../controller/console/oidc.js");
const settings = { issuer: "https://provider.example", client_id: "console" };
function refuse() {
  location.search = `?error=invalid_scope&state=${visited.at(-1).get("state")}`;
  return oidc.finish(settings);
}

await oidc.begin(settings);
await refuse();
await assert.rejects(refuse, /invalid_scope/);
assert.deepEqual(visited.map((query) => query.get("scope")), ["openid profile groups", "openid profile"]);
