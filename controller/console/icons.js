// @ts-check
// Line icons on a grid of 24 by 24. They only decorate, so every control also has a name in words.

import { h } from "./dom.js";

/** @param {number} x @param {number} y @param {number} radius */
const ring = (x, y, radius) =>
  `M${x - radius} ${y}a${radius} ${radius} 0 1 0 ${2 * radius} 0a${radius} ${radius} 0 1 0 ${-2 * radius} 0`;

const PATHS = {
  panels: "M4 4h7v9H4zM15 4h5v5h-5zM15 13h5v7h-5zM4 17h7v3H4z",
  cube: "M12 3l8 4.5v9L12 21l-8-4.5v-9zM4 7.5l8 4.5 8-4.5M12 12v9",
  bubble: "M4 5h16v11h-9l-4 4v-4H4zM8 9h8M8 12h5",
  book: "M12 6.5L4 5v13l8 1.5 8-1.5V5zM12 6.5v13",
  fork: "M3 12h6l5-6h7M9 12l5 6h7M18 3l3 3-3 3M18 15l3 3-3 3",
  cloud: "M7 18a4 4 0 0 1-.5-8 6 6 0 0 1 11.4 1 3.5 3.5 0 0 1-.4 7z",
  arrows: "M4 8h16l-4-4M20 16H4l4 4",
  curve: "M4 4v16h16M8 15l4-5 3 3 5-6",
  bars: "M6 20v-7M12 20V4M18 20V9",
  bell: "M4 17h16l-2-3v-4a6 6 0 0 0-12 0v4zM10 21h4",
  servers: "M4 4h16v6H4zM4 14h16v6H4zM8 7h0M8 17h0",
  chip: "M6 6h12v12H6zM10 10h4v4h-4zM10 3v3M14 3v3M10 18v3M14 18v3M3 10h3M3 14h3M18 10h3M18 14h3",
  key: `${ring(7, 12, 4)}M11 12h10v4M17 12v3`,
  folder: "M3 5h6l2 3h10v11H3z",
  card: `M3 5h18v14H3z${ring(9, 12, 2)}M14 10h4M14 14h4`,
  funnel: "M4 5h16l-6 8v7l-4-2v-5z",
  shield: "M12 3l8 3v6c0 4-3 7-8 9-5-2-8-5-8-9V6zM9 12l2 2 4-4",
  person: `${ring(12, 8, 4)}M4 21c1-4 4-6 8-6s7 2 8 6`,
  sheet: "M5 3h10l4 4v14H5zM9 12h6M9 16h6M9 8h2",
  good: `${ring(12, 12, 9)}M8 12l3 3 5-6`,
  attention: "M12 4l9 16H3zM12 10v4M12 17h0",
  lock: "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3",
  menu: "M4 6h16M4 12h16M4 18h16",
  contrast: `${ring(12, 12, 8)}M12 4v16M12 8h6M12 12h8M12 16h6`,
  tray: "M3 13l3-8h12l3 8v6H3zM3 13h5l2 3h4l2-3h5",
};

/** @typedef {keyof typeof PATHS} IconName */

/** @param {IconName} name */
export const icon = (name) =>
  h("svg", { class: "icon", viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: PATHS[name] }));
