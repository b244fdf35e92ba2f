// @ts-check
// Addresses in the manual. A controller serves it only if it is installed, so each link may be absent.

import { language } from "./text.js";

/** @type {(() => string) | undefined} */
let origin;

/** Turns the links on. @param {() => string} current The controller that the console talks to. */
export function useManual(current) {
  origin = current;
}

/** The attributes of a link to a page in the reader's language. @param {string} page @param {string} [anchor] */
export function manualLink(page, anchor) {
  const path = `${language === "en" ? "" : `${language}/`}${page}.html${anchor ? `#${anchor}` : ""}`;
  return origin && { href: `${origin()}/manual/${path}`, target: "_blank", rel: "noopener", class: "manual" };
}
