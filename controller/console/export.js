// @ts-check
// Saves files from the page.

import { h } from "./dom.js";

/** @typedef {string | number | null} Cell */

/** The browser holds the whole export. */
export const LIMIT_BYTES = 256 * 2 ** 20;
/** A browser needs the address until its user has chosen a folder. */
const KEEP_MS = 600_000;

/** @param {string} name @param {BlobPart[]} parts @param {string} type */
export function save(name, parts, type) {
  h("a", { href: address(parts, type), download: name }).click();
}

/**
 * A temporary address. It has the console's origin, so `type` must be none that a browser runs.
 * @param {BlobPart[]} parts
 * @param {string} type
 */
export function address(parts, type) {
  const href = URL.createObjectURL(new Blob(parts, { type }));
  setTimeout(() => URL.revokeObjectURL(href), KEEP_MS);
  return href;
}

/**
 * Without the byte order mark, Excel would not read it as UTF-8.
 * @param {string} name
 * @param {Cell[][]} rows
 */
export function saveCsv(name, rows) {
  save(`${name}.csv`, ["\ufeff", rows.map((row) => `${row.map(cell).join(",")}\r\n`).join("")], "text/csv");
}

/**
 * An apostrophe keeps a spreadsheet from running a text as a formula.
 * @param {Cell} value
 */
function cell(value) {
  if (typeof value !== "string") return value ?? "";
  // Where lists are separated by semicolons, Excel begins a cell after each, whatever the quotes say.
  const text = value.replace(/(^|;)(?=[\s"]*[=+\-@＝＋－＠])/g, "$1'");
  return /[",;\s]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}
