"""A passage is found by its document and its record, and a word list masks what it repeats of them."""

from cluster import Cluster

BY_WORDS = {"hybrid_search": {"embedding_weight": 0, "text_weight": 1}}


class Subjects(Cluster):
    OPTIONS = "--controllers 1"

    def store(self, files, key=None):
        self.api = self.openai(key, max_retries=5)
        self.id = self.api.vector_stores.create(extra_body={"model": "echo"}).id
        for name, text in files.items():
            self.api.vector_stores.files.upload_and_poll(
                vector_store_id=self.id, file=(name, text.encode()), poll_interval_ms=50
            )

    def search(self, query):
        return self.api.vector_stores.search(self.id, query=query, ranking_options=BY_WORDS, max_num_results=50).data

    def test_the_name_and_the_identifying_line_count_but_a_scanners_name_does_not(self):
        letter = "# Letter\nCase number: {}\n## Medication\nZinc."
        self.store({"LeedsBranch.md": letter.format(4701), "scan0012.md": letter.format(4702)})
        for query, case in (("medication in Leeds", 4701), ("medication of 4701", 4701), ("medication of 4702", 4702)):
            best = self.search(query)[0]
            self.assertEqual((best.heading, best.subject), ("Letter > Medication", f"Case number: {case}"))
        self.assertEqual(self.search("scan"), [])

    def test_a_term_that_a_cut_of_a_record_splits_is_completed_for_the_word_list(self):
        self.izar("projects set masked --tenant default")
        (self.folder / "words").write_text("[names] mask\nAnn Lee\n")
        self.store(
            {"a.json": f'{{"drug": "Zinc", "notes": "{"for Ann Lee " * 400}"}}'},
            self.izar("keys create --project masked"),
        )

        def halves():
            texts = [hit.content[0].text for hit in self.search("notes")]
            self.assertTrue(texts and all(text.startswith("drug: Zinc; notes: ") for text in texts))
            return sum(text.count("Ann") + text.count("Lee") - 2 * text.count("Ann Lee") for text in texts)

        self.assertGreater(halves(), 0)
        self.izar(f"filters set masked {self.folder}/words")
        self.assertEqual(halves(), 0)
