// The search box. Each language has an index, of which Pagefind loads only the parts that a query needs.

import { chineseWords, queries, readable } from "./terms.js";

/** How many pages are listed. */
const SHOWN = 10;
/** With this many pages, a looser query would only add noise. */
const ENOUGH = 3;
/** The pause in typing after which the search begins. */
const TYPING_MS = 150;

const box = document.querySelector("[role=search]");
const input = box.querySelector("input");
const results = box.querySelector("#search-results");
let loading;
let timer;

box.hidden = false;
input.oninput = input.onfocus = () => {
  clearTimeout(timer);
  timer = setTimeout(show, TYPING_MS);
};
box.onkeydown = (event) => {
  // These keys also choose among the candidates of a Chinese input method.
  if (event.isComposing) return;
  if (event.key === "Escape") results.replaceChildren();
  if (event.key === "Enter" && event.target === input) results.querySelector("a")?.click();
};
document.onclick = (event) => {
  if (event.target !== input) results.replaceChildren();
};

async function show() {
  const query = input.value.trim();
  const rows = query ? await find(query).catch(() => [element("p", results.dataset.failed)]) : [];
  if (query === input.value.trim()) results.replaceChildren(...rows);
}

async function find(typed) {
  const pagefind = await (loading ??= load());
  const found = new Map();
  for (const query of queries(typed)) {
    for (const result of (await pagefind.search(query)).results) {
      if (found.size < SHOWN && !found.has(result.id)) found.set(result.id, result.data());
    }
    if (found.size >= ENOUGH) break;
  }
  const pages = await Promise.all(found.values());
  return pages.length > 0 ? pages.map((page) => row(page, typed)) : [element("p", results.dataset.none)];
}

async function load() {
  const baseUrl = new URL(".", document.querySelector(".home").href).pathname;
  const pagefind = await import(`${baseUrl}pagefind/pagefind.js`);
  // Pagefind reads its language only from the page, and would cut the pairs of a Chinese query again.
  const { lang } = document.documentElement;
  document.documentElement.lang = "en";
  // The controller's sandbox allows no worker.
  const instance = pagefind.createInstance({ baseUrl, noWorker: true, excerptLength: lang === "en" ? 25 : 60 });
  document.documentElement.lang = lang;
  return instance;
}

/** A link to the section of a page that matches best. */
function row(page, typed) {
  const score = (section) => section.weighted_locations.reduce((sum, hit) => sum + hit.balanced_score, 0);
  const [best = page] = page.sub_results.sort((a, b) => score(b) - score(a));
  const titles = new Set([page.meta.title, best.title ?? page.meta.title].map(readable));
  const link = element("a", element("b", [...titles].join(" › ")));
  link.href = best.url;
  link.append(...excerpt(best.excerpt, typed));
  return link;
}

/** Pagefind marks pairs of characters, so the marks are set again in the readable text. */
function excerpt(html, typed) {
  const { body } = new DOMParser().parseFromString(html, "text/html");
  const latin = [...body.children].flatMap((mark) => mark.textContent.match(/\w{2,}/g) ?? []);
  const words = [...latin.map((word) => `\\b${word}\\b`), ...chineseWords(typed)];
  const parts = readable(body.textContent).split(new RegExp(`(${words.join("|") || "$"})`));
  return parts.map((part, at) => (at % 2 ? element("mark", part) : part));
}

function element(tag, child) {
  const made = document.createElement(tag);
  made.append(child);
  return made;
}
