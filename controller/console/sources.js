// @ts-check
// Shows a passage with all that a reader needs to check it, and opens its original.
//
// Only a PDF is displayed, by the browser's viewer. Any other upload is saved as plain bytes, because HTML or SVG
// would run with the console's origin.

import { download } from "./api.js";
import { button, h, told } from "./dom.js";
import { address, save } from "./export.js";
import { rewordedGap } from "./messages.js";
import { failure, inform, muted } from "./parts.js";
import { date, t } from "./text.js";

/** How far into a file readers look for the mark of a PDF. */
const HEAD_BYTES = 1024;

/**
 * The sources of an answer. Even folded, it says which have warnings.
 * @param {Passage[]} all
 * @param {boolean} mayOpen
 */
export function sourceList(all, mayOpen) {
  const files = [...new Set(all.map((one) => one.filename))].join(", ");
  const doubtful = all.filter((one) => one.warnings?.length).map((one) => `[${one.index}]`);
  const warning = t("Check {0}: parts may be missing or misread.", doubtful.join(" "));
  return h(
    "details",
    { class: "sources" },
    h(
      "summary",
      null,
      t("Sources: {0}", files || t("none")),
      doubtful.length > 0 && h("div", { class: "warning" }, warning),
    ),
    all.map((one) => passage(one, mayOpen)),
    all.length > 0 && !mayOpen && muted(t("To open originals, a key needs the operation “{0}”.", t("documents"))),
  );
}

/**
 * A passage of a document, and where it is from.
 * @param {Passage} one
 */
export function passage(one, mayOpen = false) {
  const { index, file_id, filename = "", heading, page, read_by, score, text } = one;
  const about = [
    filename,
    heading,
    page && t("page {0}", page),
    read_by && t("read by {0}", read_by),
    one.created_at && t("added {0}", date(1000 * one.created_at)),
    score !== undefined && t("score {0}", score.toFixed(2)),
  ];
  const attributes = Object.entries(one.attributes ?? {}).map((pair) => h("span", { class: "tag" }, pair.join("=")));
  return h(
    "div",
    { class: "passage" },
    muted(index && `[${index}] `, about.filter(Boolean).join(" · ")),
    one.subject && one.subject !== heading && muted(one.subject),
    attributes.length > 0 && h("div", { class: "row" }, attributes),
    one.warnings?.map((gap) => h("div", { class: "warning" }, told(rewordedGap(gap)))),
    text.startsWith(`${heading}\n`) ? text.slice(heading.length + 1) : text,
    mayOpen && file_id && h("div", null, originalButton(file_id, filename, page)),
  );
}

/** @param {string} id @param {string} name @param {number | null} [page] */
export function originalButton(id, name, page) {
  /** @param {{currentTarget: HTMLElement}} event */
  async function press({ currentTarget: pressed }) {
    if (pressed.hasAttribute("aria-busy")) return;
    pressed.setAttribute("aria-busy", "true");
    await openOriginal(id, name, page).catch((error) => inform(name, failure(error)));
    pressed.removeAttribute("aria-busy");
  }
  return button(t("Open original"), press);
}

/** @param {string} id @param {string} name @param {number | null} [page] */
async function openOriginal(id, name, page) {
  const content = await download(`/v1/files/${id}/content`);
  const mark = (await content.slice(0, HEAD_BYTES).text()).indexOf("%PDF-");
  const isPdf = mark === 0 || (mark > 0 && /\.pdf$/i.test(name));
  if (!isPdf || navigator.pdfViewerEnabled === false) return save(name, [content], "application/octet-stream");

  const href = `${address([content], "application/pdf")}#page=${page ?? 1}`;
  const link = h("a", { href, target: "_blank", rel: "noopener" }, t("Open original"));
  // After a slow download, a browser opens a tab only for another click.
  if (navigator.userActivation?.isActive) link.click();
  else inform(name, link);
}
