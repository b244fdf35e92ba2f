// For .ci/lint, which chooses the files.

module.exports = [
  require("@eslint/js").configs.recommended,
  {
    // The oldest browsers that the console supports know no later syntax.
    languageOptions: { ecmaVersion: 2022 },
    rules: {
      // tsc knows the browser's globals.
      "no-undef": "off",
      "no-var": "error",
      "prefer-const": "error",
      eqeqeq: "error",
      "no-eval": "error",
      "no-restricted-properties": [
        "error",
        ...["innerHTML", "outerHTML", "insertAdjacentHTML"].map((property) => ({ property, message: "Use h() of dom.js." })),
      ],
    },
  },
];
