// @ts-check
// Packs the controller's signed export as the folder that `izar audit verify` reads, in a tar file.
//
// controller/cluster/src/audit/export.rs describes the stream and the folder.

import { lines, send } from "./api.js";
import { LIMIT_BYTES, save } from "./export.js";
import { size, t } from "./text.js";

const BLOCK = 512;

const encoder = new TextEncoder();

/**
 * Returns the number of records.
 * @param {Record<string, string>} filter
 */
export async function saveSigned(filter) {
  const controller = new AbortController();
  const response = await send("GET", `/admin/v1/audit/export?${new URLSearchParams(filter)}`, {
    signal: controller.signal,
  });
  /** @type {Record<string, BlobPart[]>} */
  const files = {};
  let [trail, records, bytes] = ["", 0, 0];
  /** @param {string} extension @param {BlobPart} part */
  const append = (extension, part) => (files[`${trail}.${extension}`] ??= []).push(part);
  for await (const line of lines(response, controller)) {
    bytes += line.length;
    if (bytes > LIMIT_BYTES) {
      controller.abort();
      throw new Error(
        t("The export is larger than {0}. Choose a shorter period, or use izar audit export.", size(LIMIT_BYTES)),
      );
    }
    if (!line.startsWith("#")) {
      append("jsonl", `${line}\n`);
      append("leaves", await crypto.subtle.digest("SHA-256", encoder.encode(`\0${line}`)));
      records += 1;
      continue;
    }
    const note = JSON.parse(line.slice(1));
    if (note.Failed) throw new Error(note.Failed);
    trail = note.Trail ?? note.FilteredTrail ?? trail;
    if (note.FilteredTrail) for (const extension of ["jsonl", "leaves", "checkpoints"]) append(extension, "");
    if (note.Hashes) append("leaves", Uint8Array.from(atob(note.Hashes), (byte) => byte.charCodeAt(0)));
    if (note.Checkpoint) append("checkpoints", note.Checkpoint);
    if (note.End) {
      // The signature covers the text, which parsing could change.
      files["manifest.json"] = [line.slice('#{"End":'.length, -1)];
      const entries = Object.entries(files).flatMap(([name, parts]) => entry(name, new Blob(parts)));
      save("izar-audit.tar", [...entries, new Uint8Array(2 * BLOCK)], "application/x-tar");
      if (note.End.manifest.missing?.length) {
        throw new Error(t("The export is saved, but this site lacks some records. izar audit verify names them."));
      }
      return records;
    }
  }
  throw new Error(t("The controller stopped before the end of the export. Try again."));
}

/**
 * A file in POSIX's ustar format.
 * @param {string} name
 * @param {Blob} content
 */
function entry(name, content) {
  const header = new Uint8Array(BLOCK);
  /** @param {number} offset @param {string} text */
  const put = (offset, text) => header.set(encoder.encode(text), offset);
  /** @param {number} value @param {number} digits */
  const octal = (value, digits) => `${value.toString(8).padStart(digits, "0")}\0`;
  put(0, `izar-audit/${name}`);
  // Mode, owner, group, size and time; then blanks in place of the checksum, and the type of a plain file.
  put(
    100,
    octal(0o644, 7) + octal(0, 7) + octal(0, 7) + octal(content.size, 11) + octal(Math.floor(Date.now() / 1000), 11),
  );
  put(148, "        0");
  put(257, "ustar\u000000");
  put(
    148,
    octal(
      header.reduce((sum, byte) => sum + byte),
      6,
    ),
  );
  return [header, content, new Uint8Array((BLOCK - (content.size % BLOCK)) % BLOCK)];
}
