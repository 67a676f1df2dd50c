"""The Django example: what adoption changes, and its growth from one shard to three."""

import itertools
import json
import random
import sys
import threading
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from http.cookies import SimpleCookie
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from django_case import EXAMPLE, HOSTED_ADMIN, DjangoCase
from harness.external_ring import RING
from harness.paths import BINARY
from harness.pg_server import ADMIN, APP
from harness.processes import HOST, TIMEOUT, free_port, wait_until

CSRF = "a" * 32
FAST_HASHER = 'PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]\n'
MODEL = """
class Review(models.Model):
    team = models.ForeignKey(Team, models.CASCADE)
    task = models.ForeignKey(Task, models.CASCADE)
"""
BACKFILL = """
def backfill(apps, editor):
    Task, Review = (apps.get_model("tracker", name) for name in ("Task", "Review"))
    first = Task.objects.filter(title="first")
    Review.objects.bulk_create(Review(team_id=it.team_id, task=it) for it in first)

Migration.operations.append(migrations.RunPython(backfill))
"""


class Browser:
    """A new user. Any status but the expected one fails the test."""

    def __init__(self, case: GrowthTest, name: str) -> None:
        self._case, self.name, self._session = case, name, ""
        self.send("/users", username=name, password="secret")

    def send(self, path: str, status: int = 200, **form: str) -> Any:
        headers = {
            "Cookie": f"csrftoken={CSRF}; sessionid={self._session}",
            "X-CSRFToken": CSRF,
            "Content-Type": "application/x-www-form-urlencoded",
        }
        with closing(HTTPConnection(HOST, self._case.port, timeout=TIMEOUT)) as http:
            http.request("POST" if form else "GET", path, urlencode(form), headers)
            response = http.getresponse()
            body = response.read()
        assert response.status == status, (path, form, response.status, body)
        for header in response.headers.get_all("Set-Cookie", []):
            if cookie := SimpleCookie(header).get("sessionid"):
                self._session = cookie.value
        return json.loads(body)


class AdoptionTest(DjangoCase):
    def test_the_example_passes_its_tests_without_at_most_20_lines(self) -> None:
        stock = self.copy_example("stock", is_adopted=False)
        counts = self.run_in(stock, "git", "apply", "--numstat", "adoption.patch")
        changed = [max(map(int, line.split()[:2])) for line in counts.splitlines()]
        self.assertLessEqual(sum(changed), 20)
        for source in stock.rglob("*.py"):
            self.assertNotIn("annulus", source.read_text().lower(), source)
        self.add_server()
        self.assertIn("Ran 4 tests", self.manage(stock, "test"))


@pytest.mark.long
class GrowthTest(DjangoCase):
    def deploy(self, copy: Path) -> None:
        """Sends new requests to this copy, and waits for the old ones."""
        port = free_port()
        with (copy / "tracker/settings.py").open("a") as settings:
            settings.write(f"{FAST_HASHER}import logging; logging.basicConfig()\n")
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        flags = f"--chdir {copy} --bind {HOST}:{port} --workers 1 --threads 4 --preload"
        command = ["env", *variables, sys.executable, "-m", "gunicorn", *flags.split()]
        command += ["--no-control-socket", "tracker.wsgi"]
        server = self.processes.spawn(copy.name, port, command)
        # Only the master can stop its worker.
        self.processes.callback(server.wait, TIMEOUT)
        self.processes.callback(server.terminate)
        self.port = port

    def traffic(self, worker: int) -> None:
        """Each round signs up two users, who share a new team. Old teams get tasks."""
        mine: list[tuple[Browser, int]] = []
        for number in itertools.count():
            if self.stop.is_set():
                return
            owner, guest = (Browser(self, f"{it}{worker}-{number}") for it in "og")
            team = owner.send("/teams", slug=owner.name)["team"]
            guest.send("/teams", 409, slug=owner.name)
            owner.send(f"/teams/{team}/members", username=guest.name)
            mine.append((guest, team))
            for user, team in [mine[-1], *random.choices(mine, k=2)]:
                title = "later" if self.tasks[team] else "first"
                user.send(f"/teams/{team}/tasks", title=title, label="bug")
                self.tasks[team] += 1
                shown = user.send(f"/teams/{team}")
                counts = [shown[it] for it in ("members", "tasks", "watched", "bugs")]
                self.assertEqual(counts, [2, *[self.tasks[team]] * 3])
            self.rounds[worker] += 1
            self.stop.wait(0.1)

    def let_traffic_flow(self) -> None:
        """Until each worker has done a whole round that began after this call."""
        before = list(self.rounds)

        def has_flowed() -> bool:
            for worker in self.workers:
                if worker.done():
                    worker.result()
            return all(now >= then + 2 for now, then in zip(self.rounds, before))

        wait_until("the traffic", has_flowed)

    def total(self, query: str) -> int:
        parts = (it.sql(query, user=HOSTED_ADMIN) for it in self.shards.values())
        return sum(count for [(count,)] in parts)

    def add_server(self) -> Any:
        shard = super().add_server()
        shard.sql(f"ALTER ROLE {ADMIN} NOLOGIN")
        return shard

    def check_draft(self, address: str) -> None:
        """The draft agrees with the example's file on the sharded tables."""
        init = f"postgres init --tenant tracker_team.id --database app --user {HOSTED_ADMIN}"
        draft = tomllib.loads(self.execute([BINARY, *init.split(), address]))
        listed = tomllib.loads((EXAMPLE / "tables.toml").read_text())
        self.assertCountEqual(draft["table"], listed["table"])

    def migrate(self) -> None:
        newer = self.copy_example("newer")
        with (newer / "tracker/models.py").open("a") as models:
            models.write(MODEL)
        self.manage(newer, "makemigrations", "tracker", "--name", "review")
        with (newer / "tracker/migrations/0002_review.py").open("a") as migration:
            migration.write(BACKFILL)
        with self.tables.open("a") as tables:
            tables.write('[[table]]\nname = "tracker_review"\ntenant = "team_id"\n')
        self.annulus(f"ring discard-retained {RING}")
        wait_until("the deletions", lambda: not self.moves())
        line = f"migrate --ring {RING} -- {sys.executable} {newer}/manage.py migrate"
        # Both shards number the new table's rows from 1, and only the user may have them renumbered.
        self.assertIn("--renumber", self.admin(line, code=3))
        self.admin(line.replace("migrate", "migrate --renumber", 1))
        self.deploy(newer)

    def test_one_shard_grows_to_three_under_traffic(self) -> None:
        first = self.add_server()
        stock = self.copy_example("stock", is_adopted=False)
        self.manage(stock, "migrate")
        self.deploy(stock)
        self.stop, self.tasks, self.rounds = threading.Event(), Counter[int](), [0, 0]
        with ThreadPoolExecutor(2) as pool:
            self.workers = [pool.submit(self.traffic, worker) for worker in range(2)]
            try:
                self.let_traffic_flow()
                self.check_draft(first.address)
                self.install_with_fixes(first)
                self.start_ring()
                self.deploy(self.copy_example("adopted"))
                self.let_traffic_flow()
                self.admin(f"enforce {first.address}")
                self.join_server()
                self.let_traffic_flow()
                before = [team for team, count in list(self.tasks.items()) if count]
                self.migrate()
                self.let_traffic_flow()
                self.join_server()
                self.let_traffic_flow()
            finally:
                self.stop.set()
            for worker in self.workers:
                worker.result()

        self.finish_deletions()
        teams, tasks = sum(self.rounds), self.tasks.total()
        for table, expected in [
            ("tracker_team", teams),
            ("tracker_team_members", 2 * teams),
            ("tracker_label", teams),
            ("tracker_task", tasks),
            ("tracker_task_labels", tasks),
            ("tracker_task_watchers", tasks),
            ("django_session", 2 * teams),
        ]:
            self.assertEqual(
                self.total(f"SELECT count(*) FROM {table}"), expected, table
            )
        reviews = (
            f"SELECT count(*) FROM tracker_review WHERE team_id = ANY (ARRAY{before})"
        )
        self.assertEqual(self.total(reviews), len(before))
        users = "SELECT count(*) FROM auth_user"
        wait_until("the users", lambda: self.total(users) == 3 * 2 * teams)
        types = "SELECT * FROM django_content_type ORDER BY id"
        for shard in self.shards.values():
            self.assertTrue(shard.sql("TABLE tracker_team", user=HOSTED_ADMIN))
            self.assertEqual(shard.sql(types, user=APP), first.sql(types, user=APP))
