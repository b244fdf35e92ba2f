// The console: signs in, asks for the overview every two seconds, and shows the page that the address names.
//
// There is no build step and no library. The controller serves these files as they are.

import { Refusal, addControllers, call, checkedKey, endpoint, get, session } from "./api.js";
import { button, field, form, h, help, patch, told } from "./dom.js";
import { caOffer, useCa } from "./examples.js";
import { icon } from "./icons.js";
import { resumeLaunch } from "./launch.js";
import { useManual } from "./manual.js";
import { reworded } from "./messages.js";
import * as oidc from "./oidc.js";
import { menu } from "./pages.js";
import { LONGEST_MS } from "./plot.js";
import { may } from "./project-key.js";
import { language, t, time } from "./text.js";

const REFRESH_MS = 2_000;
/** The pause in typing after which the filter applies. */
const TYPING_MS = 150;
/** The rows that a table shows at first. */
const ROWS = 50;

if (window.HTMLDialogElement && window.TextDecoderStream && AbortSignal.timeout) start();

async function start() {
  document.documentElement.lang = language;
  document.documentElement.dataset.theme = localStorage.theme ?? systemTheme();
  const settings = await (await fetch("/console/settings.json")).json();
  addControllers(settings.controllers);
  useCa(settings.ca);
  if (settings.manual) useManual(endpoint);
  const fail = (error) => signIn(settings, told(error));
  try {
    const token = settings.oidc && (await oidc.finish(settings.oidc));
    if (token) session.begin(token);
  } catch (error) {
    return fail(error);
  }
  if (session.secret) open(settings).catch(fail);
  else signIn(settings);
}

function signIn(settings, reason) {
  session.end();
  const error = h("p", { class: "error", role: "alert" }, reason);
  const show = (failure) => error.replaceChildren(told(failure));
  async function withKey({ key }) {
    try {
      session.begin(checkedKey(key));
      await open(settings);
    } catch (failure) {
      session.end();
      show(failure);
    }
  }
  document.body.replaceChildren(form({ class: "card sign-in" }, withKey,
    h("div", { class: "row" }, logo(), help(t("Manual"), "index"), preferences()),
    settings.oidc && button(t("Sign in with your organization"), () => oidc.begin(settings.oidc).catch(show)),
    field(t("API key"), h("input", { name: "key", type: "password", required: true, autofocus: true })),
    h("button", { class: "primary" }, t("Sign in")),
    error,
    h("p", { class: "muted" }, t("Use a project's key or an administrator's. If you have none, ask your administrator.")),
    h("p", { class: "muted" }, t("To create the first administrator's key, run this on a controller:")),
    h("code", null, "izar keys create --roles system,security,audit"),
    caOffer(t("Browsers and clients need it to trust this cluster. Check its fingerprint with your administrator."))));
}

/** Shows the console. Throws if the caller cannot use it. */
async function open(settings) {
  const caller = await identify().catch(reword);
  const [rules, site] = caller.key ? [] : await Promise.all([get("alerts/rules"), get("overview")]).catch(reword);
  const state = {
    site, rules, caller: caller.name, roles: caller.roles, find: "", rows: ROWS, error: null,
    get allowsChanges() {
      return session.allowsChanges;
    },
    may: (role) => state.allowsChanges && caller.roles.includes(role),
    toggleChanges, notify, fail, redraw, refresh, visit, reopen: navigate,
  };
  const groups = menu(caller);
  const [header, banners, fixed, live] = [h("header"), h("div", { role: "status" }), h("div"), h("div", { id: "live" })];
  const [nav, title, notice] = [h("nav", { id: "menu" }), h("h2", { tabindex: -1 }), h("div", { id: "notice", role: "status" })];
  const [trail, about] = [h("div", { class: "trail" }), h("p", { class: "muted" })];
  const search = h("input", { type: "search", placeholder: t("Filter"), "aria-label": t("Filter") });
  search.oninput = () => filter(search.value);
  let [timer, round, entry, page] = [null, 0, null, null];
  let isMenuOpen = false;
  let shownFailure = null;

  function redraw() {
    document.title = `${state.site?.firing > 0 ? `(${state.site.firing}) ` : ""}${page.title ?? entry.title} · Izar`;
    search.hidden = !(page.hasFilter?.() ?? !entry.unfiltered);
    nav.classList.toggle("open", isMenuOpen);
    patch(header, head(state, caller, entry.guide, menuButton()));
    patch(banners, site && warnings(state).map((text) => h("p", { class: "banner" }, text)));
    patch(live, page.live?.());
  }

  function navigate() {
    const [path, query] = location.hash.slice(1).split("?");
    const [name, argument] = path.split("/");
    const all = groups.flatMap((group) => group.pages);
    entry = all.find((one) => one.name === name) ?? all[0];
    if (state.find) filter("");
    search.value = "";
    state.rows = ROWS;
    isMenuOpen = false;
    page = entry.open(state, argument, new URLSearchParams(query));
    title.textContent = page.title ?? entry.title;
    patch(trail, page.title && h("a", { href: `#${entry.name}` }, `← ${entry.title}`));
    patch(about, !page.title && entry.about);
    patch(nav, groups.map(menuGroup));
    fixed.replaceChildren(h("div", null, page.fixed));
    live.replaceChildren();
    notice.replaceChildren();
    redraw();
    // The next Tab goes into the page, and a screen reader announces it.
    title.focus();
  }

  function visit(hash) {
    history.pushState(null, "", hash);
    navigate();
  }

  function menuGroup({ title, pages }) {
    const link = (one) => h("a", { href: `#${one.name}`, "aria-current": one === entry && "page", onclick: closeMenu },
      icon(one.icon), one.title);
    return h("div", null, title && h("span", null, title), pages.map(link));
  }

  /** Only a narrow window shows it. */
  function menuButton() {
    function toggle() {
      isMenuOpen = !isMenuOpen;
      redraw();
    }
    const attributes = { class: "quiet menu", "aria-label": t("Menu"), "aria-controls": "menu" };
    return button(icon("menu"), toggle, { ...attributes, "aria-expanded": String(isMenuOpen) });
  }

  function closeMenu() {
    isMenuOpen = false;
    redraw();
  }

  function toggleChanges() {
    session.allowsChanges = !session.allowsChanges;
    redraw();
  }

  function notify(text, isError) {
    const close = button("✕", () => notice.replaceChildren(), { class: "link", "aria-label": t("Dismiss") });
    notice.replaceChildren(h("div", { class: isError ? "notice bad" : "notice" }, h("span", null, text), close));
  }

  function fail(error) {
    notify(told(error), true);
    shownFailure = notice.firstChild;
  }

  function expire() {
    window.onhashchange = null;
    round += 1;
    clearTimeout(timer);
    signIn(settings, t("Your session has ended. Sign in again."));
  }

  function filter(text) {
    state.find = text;
    schedule(TYPING_MS);
  }

  function schedule(ms) {
    clearTimeout(timer);
    timer = setTimeout(refresh, ms);
  }

  async function refresh() {
    const mine = ++round;
    if (!document.hidden) page.poll?.();
    try {
      const fresh = document.hidden || !site ? state.site : await next(state);
      if (mine !== round) return;
      [state.site, state.error] = [fresh, null];
    } catch (error) {
      if (mine !== round) return;
      state.error = error.message;
    }
    redraw();
    schedule(REFRESH_MS);
  }

  const heading = h("div", { class: "row title" }, h("div", null, trail, title, about), search);
  const main = h("main", null, banners, heading, notice, fixed, live);
  // A failure must not seem to be the next action's, so it goes before that runs. Enter in a form also clicks its button.
  main.addEventListener("click", ({ target }) => target.closest("button") && shownFailure?.remove(), true);
  main.addEventListener("drop", () => shownFailure?.remove(), true);
  document.body.replaceChildren(header, h("div", { class: "frame" }, nav, main));
  window.onhashchange = navigate;
  session.onExpired = expire;
  navigate();
  resumeLaunch(state);
  schedule(REFRESH_MS);
}

/** An administrator, or else a project's key. Asking the admin API first would put a refusal into the audit trail. */
async function identify() {
  if (!session.secret.startsWith("sk-izar-")) return get("whoami");
  try {
    const key = await call("GET", "/v1/key", undefined, session.secret);
    return { name: `key:${key.id}`, roles: key.roles, key: key.roles.length === 0 ? key : undefined };
  } catch (error) {
    // A key with a rate limit needs a quorum there, but not in the admin API.
    if (!(error instanceof Refusal) || error.status === 401) throw error;
    return get("whoami").catch(() => Promise.reject(new Error(error.message)));
  }
}

/** Fetches the overview, with only the points that are new. */
async function next({ site, find }) {
  const query = new URLSearchParams({ find: find.includes("sk-izar-") ? "" : find });
  const isFiltered = Boolean(find);
  const fresh = await get(`overview?${query}&after_ms=${site.points.at(-1)?.at_ms ?? 0}`);
  // Another controller has its own history and its own clock.
  if (fresh.node !== site.node) return { ...(await get(`overview?${query}`)), isFiltered };
  fresh.isFiltered = isFiltered;
  fresh.points = [...site.points, ...fresh.points].filter((point) => point.at_ms >= fresh.now_ms - LONGEST_MS);
  return fresh;
}

/** Explains a failed sign-in in the reader's language, with the controller's own words for the details. */
function reword(error) {
  const advice = {
    401: t("The key or token was not accepted. Check it, or create a new key."),
    403: t("You have no administrator role. Ask an administrator for one."),
  }[error instanceof Refusal && error.status];
  if (advice) error.message = error.original ? advice : `${advice} (${error.message})`;
  throw error;
}

function head(state, { name, key }, guide, menuButton) {
  function signOut() {
    session.end();
    location.reload();
  }
  const source = key
    ? `${key.tenant} / ${key.project.id}`
    : t("{0} / {1}, via {2}", state.site.cluster, state.site.site, state.site.node);
  return h("div", { class: "row" },
    menuButton,
    logo(),
    h("span", { id: "source", class: "muted" }, source),
    h("div", { class: "row tools" },
      (!key || may(key, "files")) &&
        button(t("Allow changes"), state.toggleChanges, { "aria-pressed": String(state.allowsChanges) }),
      help(t("Manual"), ...guide.split("#")),
      preferences(),
      button(t("Sign out"), signOut, { class: "quiet", title: name })));
}

function warnings({ site, error }) {
  const standing = site.site_standing ?? {};
  const isAway = standing.standing === "away";
  return [
    standing.is_retired && t("This site has been retired. Switch it off, and destroy its disks."),
    standing.leave && t("This site is out of service for a planned stop."),
    site.partner && isAway && t("Site {0} is away for a planned stop. This site serves alone.", site.partner.site),
    site.partner && !isAway && !site.partner.connected && !standing.is_retired && (site.partner.declared_lost
      ? t("Site {0} was declared lost. This site serves alone.", site.partner.site)
      : t("Site {0} is unreachable, so nothing is replicated to it. Check its controllers and the network, and see izar sites.",
          site.partner.site)),
    error && t("Showing data from {0}. {1}", time(site.now_ms), error),
    !site.leader && t("There is no leader, so nothing can be changed. Start the controllers that are down."),
    ...site.problems.map((message) => told(reworded({ message }))),
  ].filter(Boolean);
}

function logo() {
  return h("h1", null, h("img", { src: "/console/icon.svg", alt: "" }), "Izar");
}

function systemTheme() {
  return matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
}

function preferences() {
  function switchLanguage() {
    localStorage.language = language === "en" ? "zh-CN" : "en";
    location.reload();
  }
  function switchTheme() {
    const { dataset } = document.documentElement;
    localStorage.theme = dataset.theme = dataset.theme === "dark" ? "light" : "dark";
  }
  return [
    button(language === "en" ? "中文" : "English", switchLanguage, { class: "quiet" }),
    button(icon("contrast"), switchTheme, { class: "quiet", "aria-label": t("Light or dark"), title: t("Light or dark") }),
  ];
}
