# mypy: allow-subclassing-any
from annulus.django import tenant
from django.contrib.auth.models import User
from django.test import TestCase, TransactionTestCase

from .models import Task


class TeamTests(TestCase):
    def setUp(self) -> None:
        self.client.force_login(User.objects.create_user("ada"))
        self.team = self.client.post("/teams", {"slug": "acme"}).json()["team"]
        self.url = f"/teams/{self.team}"

    def test_a_task_has_its_labels_and_its_author_watches_it(self) -> None:
        self.client.post(f"{self.url}/tasks", {"title": "Fix", "label": ["bug", "ui"]})
        shown = self.client.get(self.url).json()
        self.assertEqual((shown["tasks"], shown["watched"], shown["bugs"]), (1, 1, 1))
        self.enterContext(tenant(self.team))
        self.assertEqual(Task.objects.get(team=self.team).labels.count(), 2)

    def test_a_slug_is_unique(self) -> None:
        self.assertEqual(self.client.post("/teams", {"slug": "acme"}).status_code, 409)

    def test_only_members_see_a_team(self) -> None:
        grace = self.client_class()
        grace.force_login(User.objects.create_user("grace"))
        self.assertEqual(grace.get(self.url).status_code, 404)
        self.client.post(f"{self.url}/members", {"username": "grace"})
        self.assertEqual(grace.get(self.url).json()["members"], 2)


class SignUpTests(TransactionTestCase):
    def test_a_new_user_can_create_a_team(self) -> None:
        self.client.post("/users", {"username": "ada", "password": "secret"})
        team = self.client.post("/teams", {"slug": "acme"}).json()["team"]
        self.assertEqual(self.client.get(f"/teams/{team}").json()["slug"], "acme")
