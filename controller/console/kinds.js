// @ts-check
// What a model is for, and the addresses of its page and its playground.

import { t } from "./text.js";

/**
 * `operation` is what a key needs to call such a model.
 * @type {Record<Kind, {title: string, operation: string}>}
 */
export const KINDS = {
  chat: { title: t("Chat"), operation: "chat" },
  embedding: { title: t("Embeddings"), operation: "embeddings" },
  rerank: { title: t("Reranking"), operation: "embeddings" },
  speech: { title: t("Speech to text"), operation: "audio" },
};

export const ALL_KINDS = /** @type {Kind[]} */ (Object.keys(KINDS));

/**
 * Follows `ModelManifest::engine`.
 * @param {string | null} [architecture]
 * @returns {Kind}
 */
export function kindOf(architecture) {
  const name = architecture ?? "";
  if (name.endsWith("-cross-encoder")) return "rerank";
  if (name === "bert" || name === "xlm-roberta" || name.endsWith("-embedding")) return "embedding";
  return name === "whisper" ? "speech" : "chat";
}

/** @param {string} name */
export const deploymentHash = (name) => `#models/${encodeURIComponent(name)}`;

/** The reverse, for the part after the slash. @param {string} encoded */
export function deploymentName(encoded) {
  try {
    return decodeURIComponent(encoded);
  } catch {
    // It has a stray percent sign. The page will say that there is no such deployment.
    return encoded;
  }
}

/** @param {Kind} kind @param {string} [model] */
export const playgroundHash = (kind, model) => `#chat?${new URLSearchParams({ kind, ...(model && { model }) })}`;
