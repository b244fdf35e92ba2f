"""File names as clients send them, and lists of tuning jobs."""

import openai
from cluster import ROOT, Cluster

LLAMA = ROOT / "tests/golden/llama"


class Uploads(Cluster):
    MODEL = str(LLAMA)
    OPTIONS = "--api-port 0 --embeddings false"

    def test_chinese_file_names_arrive(self):
        headers = {"Authorization": f"Bearer {self.ready['key']}", "Content-Type": "multipart/form-data; boundary=b"}
        for parameters in (
            b"filename=\"=?utf-8?B?55eF5Y6GLnR4dA==?=\"; filename*=utf-8''%E7%97%85%E5%8E%86.txt",
            'filename="病历.txt"'.encode("gbk"),
            'filename="病历.txt"'.encode(),
        ):
            part = b"--b\r\nContent-Disposition: form-data; name="
            body = b"%spurpose\r\n\r\nassistants\r\n%sfile; %s\r\n\r\ntext\r\n--b--\r\n" % (part, part, parameters)
            answer = self.http.post(f"{self.endpoints[0]}/v1/files", headers=headers, content=body)
            with self.subTest(parameters):
                self.assertEqual(answer.json()["filename"], "病历.txt")

    def test_jobs_are_listed_by_their_metadata(self):
        client = self.openai()
        jobs = client.fine_tuning.jobs
        file = client.files.create(file=ROOT / "docs/examples/training.jsonl", purpose="fine-tune")
        ids = []
        for metadata in ({"科室": "心 内&科", "run": "1"}, {"run": "2"}, {"run": "1"}, None):
            ids.append(jobs.create(model="llama", training_file=file.id, metadata=metadata).id)
            try:
                jobs.cancel(ids[-1])
            except openai.BadRequestError as error:
                self.assertIn("already ended", error.message)

        def listed(**query):
            return sorted(ids.index(job.id) for job in jobs.list(limit=1, **query))

        self.assertEqual(listed(), [0, 1, 2, 3])
        self.assertEqual(listed(metadata={"run": "1"}), [0, 2])
        self.assertEqual(listed(metadata={"run": "1", "科室": "心 内&科"}), [0])
        self.assertEqual(listed(metadata={"other": "1"}), [])
        self.assertEqual(listed(extra_query={"metadata": "null"}), [3])
        with self.assertRaisesRegex(openai.BadRequestError, r"metadata\[key\]=value"):
            listed(extra_query={"metadata": '{"run": "1"}'})
