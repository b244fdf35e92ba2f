// @ts-check
// The pictures and documents that go with the playground's next message.

import { button, h } from "./dom.js";
import { filePicker } from "./forms.js";
import { failure } from "./parts.js";
import { size, t } from "./text.js";

/** @typedef {{name: string, part: Fields, thumbnail: ImageBitmap | null}} Attachment `part` goes into the message. */

/** In Base64, this much nearly fills the default limit of a request with attachments. */
const LIMIT_BYTES = 20 * 2 ** 20;
/** Phones convert their HEIC photos if the list leaves that out. */
const TYPES = "image/png,image/jpeg,image/webp,image/gif,image/bmp,image/tiff";
const THUMBNAIL_PIXELS = 128;

export function attachments() {
  /** @type {Attachment[]} */
  let attached = [];
  const element = h("div", { class: "row attachments" });

  /** @param {Attachment[]} wanted */
  function set(wanted) {
    attached = wanted;
    element.replaceChildren(
      ...attached.map((one) =>
        button([preview(one), " ✕"], () => remove([one]), {
          "aria-label": t("Remove {0}", one.name),
        }),
      ),
    );
  }

  /** @param {File[]} files @param {(file: File) => Promise<Attachment>} read */
  async function add(files, read) {
    const results = await Promise.allSettled(files.map(read));
    set([...attached, ...results.flatMap((one) => (one.status === "fulfilled" ? [one.value] : []))]);
    element.append(...results.flatMap((one) => (one.status === "rejected" ? [failure(one.reason)] : [])));
  }

  function take() {
    const taken = attached;
    set([]);
    return taken;
  }

  /** @param {File[]} files */
  const paste = (files) => add(files, (file) => (file.type.startsWith("image/") ? readImage : readDocument)(file));
  const pickers = [
    filePicker(t("Add images"), (files) => add(files, readImage), { multiple: true, accept: TYPES }),
    filePicker(t("Add documents"), (files) => add(files, readDocument), { multiple: true }),
  ];
  /** @param {Attachment[]} taken */
  const putBack = (taken) => set([...taken, ...attached]);
  /** @param {Attachment[]} gone */
  const remove = (gone) => set(attached.filter((one) => !gone.includes(one)));
  return { element, paste, take, putBack, remove, pickers };
}

/**
 * A canvas, because the security policy lets `img` show only the console's own files.
 * @param {Attachment} attachment
 */
export function preview({ name, thumbnail }) {
  if (!thumbnail) return h("span", { class: "file" }, name);
  const canvas = h("canvas", { width: thumbnail.width, height: thumbnail.height, role: "img", "aria-label": name });
  canvas.getContext("2d")?.drawImage(thumbnail, 0, 0);
  return canvas;
}

/** @param {File} file @returns {Promise<Attachment>} */
async function readImage(file) {
  if (file.size > LIMIT_BYTES)
    throw new Error(t("{0} is larger than {1}. Scale it down.", file.name, size(LIMIT_BYTES)));
  const thumbnail = await createImageBitmap(file, { resizeHeight: THUMBNAIL_PIXELS }).catch(() => {
    // Most browsers cannot show it, but the server reads it.
    if (file.type === "image/tiff") return null;
    throw new Error(t("{0} is not an image. Use PNG, JPEG, WebP, GIF, BMP or TIFF.", file.name));
  });
  return { name: file.name, part: { type: "image_url", image_url: { url: await dataUrl(file) } }, thumbnail };
}

/**
 * It travels within the message, so the key needs no right to store files.
 * @param {File} file
 * @returns {Promise<Attachment>}
 */
async function readDocument(file) {
  if (file.size > LIMIT_BYTES)
    throw new Error(t("{0} is larger than {1}. Add it to a knowledge base instead.", file.name, size(LIMIT_BYTES)));
  // Browsers guess types badly, such as Excel's for a CSV. The server goes by the name and the content.
  const file_data = await dataUrl(new Blob([file], { type: "application/octet-stream" }));
  return { name: file.name, part: { type: "file", file: { filename: file.name, file_data } }, thumbnail: null };
}

/** @param {Blob} file */
async function dataUrl(file) {
  const reader = new FileReader();
  await new Promise((resolve, reject) => {
    [reader.onload, reader.onerror] = [resolve, () => reject(reader.error)];
    reader.readAsDataURL(file);
  });
  return `${reader.result}`;
}
