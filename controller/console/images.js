// @ts-check
// The pictures that go with the playground's next message.

import { button, h } from "./dom.js";
import { filePicker } from "./forms.js";
import { failure } from "./parts.js";
import { size, t } from "./text.js";

/** @typedef {{name: string, url: string, thumbnail: ImageBitmap | null}} Picture */

/** In Base64, this much nearly fills the default limit of a request with images. */
const LIMIT_BYTES = 20 * 2 ** 20;
/** Phones convert their HEIC photos if the list leaves that out. */
const TYPES = "image/png,image/jpeg,image/webp,image/gif,image/bmp,image/tiff";
const THUMBNAIL_PIXELS = 128;

export function attachments() {
  /** @type {Picture[]} */
  let pictures = [];
  const element = h("div", { class: "row attachments" });

  /** @param {Picture[]} wanted */
  function set(wanted) {
    pictures = wanted;
    element.replaceChildren(
      ...pictures.map((one) =>
        button([preview(one), " ✕"], () => set(pictures.filter((other) => other !== one)), {
          "aria-label": t("Remove {0}", one.name),
        }),
      ),
    );
  }

  /** @param {File[]} files */
  async function add(files) {
    const results = await Promise.allSettled(files.map(read));
    set([...pictures, ...results.flatMap((one) => (one.status === "fulfilled" ? [one.value] : []))]);
    element.append(...results.flatMap((one) => (one.status === "rejected" ? [failure(one.reason)] : [])));
  }

  function take() {
    const taken = pictures;
    set([]);
    return taken;
  }
  return { element, add, take, picker: filePicker(t("Add images"), add, { multiple: true, accept: TYPES }) };
}

/**
 * A canvas, because the security policy lets `img` show only the console's own files.
 * @param {Picture} picture
 */
export function preview({ name, thumbnail }) {
  if (!thumbnail) return h("span", null, name);
  const canvas = h("canvas", { width: thumbnail.width, height: thumbnail.height, role: "img", "aria-label": name });
  canvas.getContext("2d")?.drawImage(thumbnail, 0, 0);
  return canvas;
}

/** @param {File} file @returns {Promise<Picture>} */
async function read(file) {
  if (file.size > LIMIT_BYTES)
    throw new Error(t("{0} is larger than {1}. Scale it down.", file.name, size(LIMIT_BYTES)));
  const thumbnail = await createImageBitmap(file, { resizeHeight: THUMBNAIL_PIXELS }).catch(() => {
    // Most browsers cannot show it, but the server reads it.
    if (file.type === "image/tiff") return null;
    throw new Error(t("{0} is not an image. Use PNG, JPEG, WebP, GIF, BMP or TIFF.", file.name));
  });
  const reader = new FileReader();
  await new Promise((resolve, reject) => {
    [reader.onload, reader.onerror] = [resolve, () => reject(reader.error)];
    reader.readAsDataURL(file);
  });
  return { name: file.name, url: `${reader.result}`, thumbnail };
}
