"""A form does not undo what another administrator has changed while it was open."""

from browser import Single, expect

CONFLICT = "Somebody else has changed this meanwhile"


class Conflicts(Single):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        # No request is sent to either.
        url = f'url = "{cls.endpoints[0]}/unused"'
        cls.configure(f'[guards.names]\n{url}\n[providers.cloud]\n{url}\nflavor = "deepseek"\nmodels = ["large"]\n')

    def test_a_form_refuses_to_replace_a_newer_value(self):
        self.izar("projects set desk")
        self.izar("providers allow cloud desk")
        self.izar("routes set chat echo")
        key = self.izar("keys create --project desk")["id"]
        user = self.changer("routes")
        for page, row, button, meanwhile, verb, values in (
            ("routes", None, "Edit", "routes set chat echo --fallback cloud/large", "Save", {"Weight 1": "2"}),
            ("keys", key, "Rotate", f"keys set {key} --calls-per-day 1", "Rotate", {}),
            ("projects", "desk", "Edit", "projects set desk --calls-per-day 1", "Save", {"Calls per day": "2"}),
            ("keys", key, "Edit", f"keys set {key} --models echo", "Save", {"Models": "chat"}),
            ("guards", "desk", "Edit", "guards set desk names --answers", "Save", {}),
            ("providers", "desk", "Edit", "providers deny cloud desk", "Allow", {}),
        ):
            with self.subTest(meanwhile):
                user.visit(page)
                user.press(button, row and user.row(row))
                expect(user.page.locator("dialog[open]")).to_be_visible()
                self.izar(meanwhile)
                user.submit(verb, values, refusal=CONFLICT)
                user.press("Cancel")

        user.visit("words")
        user.follow("desk")
        user.fill({"Word list of desk": "[mine] block\nlark"})
        self.admin("PUT", "filters/desk", {"text": "[theirs] block\nowl"}).raise_for_status()
        user.press("Save")
        user.submit("Save", refusal=CONFLICT)
        self.assertEqual(self.changes, [])

    def test_a_deployment_keeps_the_newer_values_of_fields_that_were_left_alone(self):
        self.izar("models import --echo --name older --next-ms 1")
        self.izar("models deploy echo --name prod --replicas 0")
        user = self.changer("models")
        for button, meanwhile, verb, values in (
            ("Edit", "models deploy older --name prod", "Save", {"Context": "512"}),
            ("Scale", "models scale prod 1", "Scale", {"Under load, up to": "2"}),
        ):
            user.press(button, user.row("prod", "Deployments"))
            expect(user.page.locator("dialog[open]")).to_be_visible()
            self.izar(meanwhile)
            user.submit(verb, values)
        [prod] = [one for one in self.admin("GET", "deployments").json()["deployments"] if one["name"] == "prod"]
        self.assertEqual((prod["model"], prod["wanted"]), ("older", 1))
        self.assertEqual((prod["max_context"], prod["options"]["max_replicas"]), (512, 2))
