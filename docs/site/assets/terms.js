// Converts between what readers type or read, and the terms of the index. index.py says why Chinese is in pairs.

const HAN = /[\u4e00-\u9fff]+/g;
/** A page must have every term, so the words that only make a question are dropped. */
const FILLERS = /(^|\s)(how|what|why|where|when|can|do|does|is|are|i|my|to|a|an|the)(?=\s)|如何|怎么办?|怎样|为?什么是?|[吗？，、。]/gi;

/** The queries to try, best first: Chinese as it was typed, then its words in any order. */
export function queries(typed) {
  const phrases = typed.replace(FILLERS, " ");
  const words = phrases.replace(HAN, (run) => chineseWords(run).join(" "));
  return [...new Set([phrases, words])].map((text) => text.replace(HAN, pairs).trim());
}

/** The Chinese words in a text, as far as the browser can tell them apart. */
export function chineseWords(text) {
  const runs = text.match(HAN) ?? [];
  if (!Intl.Segmenter) return runs;
  const segmenter = new Intl.Segmenter("zh", { granularity: "word" });
  return runs.flatMap((run) => Array.from(segmenter.segment(run), (word) => word.segment));
}

/** A title or an excerpt of the index, as the page has it. */
export function readable(indexed) {
  return indexed
    .replace(/([\u4e00-\u9fff])[\u4e00-\u9fff0]/g, "$1")
    .replace(/([\u4e00-\u9fff]) +(?=[\u4e00-\u9fff.])/g, "$1")
    .replace(/ *([\u3001-\u3011\uff01-\uff1f])[ .]*/g, "$1");
}

/** One character stays as it is, and matches every pair that it begins. */
function pairs(run) {
  const all = Array.from(run.slice(1), (second, at) => run[at] + second);
  return ` ${all.join(" ") || run} `;
}
