// Signs in with OpenID Connect: the authorization code flow with PKCE (RFC 7636), as a public client.
//
// The controller verifies the ID token. This file only fetches it.

import { t } from "./text.js";

/** How long the provider may take to answer. */
const PROVIDER_MS = 10_000;

const redirect_uri = `${location.origin}/console`;

const base64url = (bytes) =>
  btoa(String.fromCharCode(...new Uint8Array(bytes))).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");

const random = () => base64url(crypto.getRandomValues(new Uint8Array(32)));

/** Leaves for the provider's sign-in page. */
export async function begin({ issuer, client_id }, wanted = ["profile", "groups"]) {
  const about = await ask(`${issuer.replace(/\/$/, "")}/.well-known/openid-configuration`);
  const [state, verifier] = [random(), random()];
  const scopes = wanted.filter((scope) => about.scopes_supported?.includes(scope));
  const tokenUrl = about.token_endpoint;
  sessionStorage.signIn = JSON.stringify({ state, verifier, scopes, tokenUrl, page: location.hash });

  const url = new URL(about.authorization_endpoint);
  const parameters = {
    client_id,
    redirect_uri,
    state,
    response_type: "code",
    scope: ["openid", ...scopes].join(" "),
    code_challenge: base64url(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier))),
    code_challenge_method: "S256",
  };
  for (const [name, value] of Object.entries(parameters)) url.searchParams.set(name, value);
  location.assign(url);
}

/** Returns the ID token if the browser has just come back from the provider. */
export async function finish({ issuer, client_id }) {
  const answer = new URLSearchParams(location.search);
  if (!answer.has("state")) return null;
  const begun = JSON.parse(sessionStorage.signIn ?? "{}");
  sessionStorage.removeItem("signIn");
  history.replaceState(null, "", `/console${begun.page ?? ""}`);
  if (answer.get("state") !== begun.state) throw new Error(t("This sign-in did not start here. Sign in again."));
  // A provider lists the scopes of all its clients, and this one may get its groups without a scope.
  if (answer.get("error") === "invalid_scope" && begun.scopes?.includes("groups")) {
    await begin({ issuer, client_id }, ["profile"]);
    return null;
  }
  if (answer.has("error")) throw refusal(Object.fromEntries(answer));

  const grant = { grant_type: "authorization_code", code: answer.get("code"), code_verifier: begun.verifier };
  const body = new URLSearchParams({ client_id, redirect_uri, ...grant });
  const tokens = await ask(begun.tokenUrl, { method: "POST", body });
  if (!tokens.id_token) throw refusal(tokens);
  return tokens.id_token;
}

function refusal({ error, error_description }) {
  return new Error(t("The identity provider refused the sign-in: {0}", error_description ?? error));
}

async function ask(url, options) {
  try {
    return await (await fetch(url, { ...options, signal: AbortSignal.timeout(PROVIDER_MS) })).json();
  } catch {
    throw new Error(t("The identity provider is unreachable or does not allow this origin. Sign in with a key."));
  }
}
