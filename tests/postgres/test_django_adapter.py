"""The Django adapter, with the example's models: on two shards, and under Django's test runner."""

import asyncio
import itertools
import json
import pickle
import unittest
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any
from unittest.mock import patch

import django
import pytest
from annulus.django import (
    ShardingError,
    databases,
    delete_shared,
    each_shard,
    next_id,
    tenant,
    wait_for_shared,
    writer,
)
from annulus.django.config import config
from annulus.psycopg.entries import Sweep
from asgiref.sync import async_to_sync, sync_to_async
from django import db
from django.apps import apps
from django.conf import settings
from django.contrib.postgres.signals import get_hstore_oids
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connection, connections, transaction
from django.db.models import Count, Exists, ProtectedError, Q
from django.db.models.signals import post_delete
from django.http import JsonResponse, StreamingHttpResponse
from django.test import AsyncClient, Client, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import path
from django_case import HOSTED_ADMIN, DjangoCase
from harness.external_ring import RING
from harness.pg_case import Shard
from harness.pg_server import APP, start_pooler
from harness.processes import HOST, free_port, wait_until
from psycopg import IsolationLevel

LOGIN = {"HOST": HOST, "NAME": "app", "USER": APP, "OPTIONS": {"gssencmode": "disable"}}
settings.configure(
    DATABASES=databases({**LOGIN, "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}),
    DATABASE_ROUTERS=["annulus.django.Router"],
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
    INSTALLED_APPS=[
        *(f"django.contrib.{it}" for it in ("auth", "contenttypes", "sessions")),
        "django.contrib.postgres",
        "tracker",
    ],
    MIDDLEWARE=["annulus.django.TenantMiddleware"],
    ALLOWED_HOSTS=["testserver"],
    LOGGING_CONFIG=None,
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
)
django.setup()
Slug, Task, Team = (apps.get_model("tracker", it) for it in ("Slug", "Task", "Team"))
User, Session = apps.get_model("auth", "User"), apps.get_model("sessions", "Session")
names = (f"name{number}" for number in itertools.count())
SESSIONS = (
    f"FROM pg_stat_activity WHERE usename = '{APP}' AND backend_type = 'client backend'"
)

# Each needs the writer and the tenant's shard in one statement or on one connection.
MISROUTED = [
    "team.members.update(is_active=False)",
    "User.objects.filter(team=team).update(is_active=False)",
    "User.objects.using(writer()).filter(team=team).count()",
    "User.objects.using(writer()).filter(id__in=Team.objects.values('members')).exists()",
    "user.delete()",
    "user.task_set.create(team=team)",
    "user.task_set.get_or_create(team=team)",
    "team.members.create(username='lost')",
    "Task.objects.exclude(title__in=Session.objects.values('pk')).delete()",
    "Task.objects.filter(~Exists(Session.objects.all())).update(title='')",
    "Task.objects.using('default').exclude(title__in=Session.objects.values('pk')).count()",
    "list(Task.objects.values('title').union(Session.objects.values('pk')))",
    "User.objects.filter(username__in=Session.objects.values('pk')).exists()",
    # As in a cascade from a sharded row.
    "Session.objects.using(router.db_for_write(Task)).delete()",
]
RUNNER_TESTS = f"""
from annulus.django import ShardingError, delete_shared, each_shard, tenant, writer
from django.contrib.auth.models import User
from django.contrib.sessions.models import Session
from django.db import DatabaseError, connection, router, transaction
from django.db.models import Exists, Subquery, Value
from django.test import TestCase, TransactionTestCase
from .models import Task, Team

class Checks:
    fixtures = ["team.json"]

    def test_a_forgotten_tenant_fails_after_a_tenant_block(self):
        with tenant(7):
            with transaction.atomic():
                Task.objects.create(team_id=7)
            with self.assertRaises(KeyError), transaction.atomic():
                Task.objects.create(team_id=7)
                raise KeyError
            self.assertEqual(len(list(Task.objects.iterator())), 1)
        with self.assertRaisesRegex(DatabaseError, "annulus.enter"), transaction.atomic():
            Task.objects.count()
        with tenant(8):
            self.assertEqual(Task.objects.count(), 0)

    def test_a_tenant_inside_an_atomic_block_fails_as_in_production(self):
        with self.assertRaises(ShardingError), transaction.atomic(), tenant(7):
            pass

    def test_a_query_that_needs_two_connections_fails_as_in_production(self):
        with tenant(7):
            team, user = Team.objects.get(), User.objects.get()
            for query in {MISROUTED}:
                with self.assertRaises(ShardingError, msg=query), transaction.atomic():
                    eval(query)
            user.save()
            user.team_set.set([team])

    def test_a_save_that_reads_back_an_expression_is_checked(self):
        with tenant(7):
            task = Task.objects.create(team_id=7)
            task.title = Value("saved")
            task.save()
            self.assertEqual(task.title, "saved")
            task.title = Subquery(Session.objects.values("pk")[:1])
            with self.assertRaises(ShardingError), transaction.atomic():
                task.save()

    def test_all_shards_are_one_database(self):
        self.assertEqual(each_shard(Team.objects.count), [1])
        delete_shared(User.objects.get())
        self.assertEqual(each_shard(Team.members.through.objects.count), [0])

class InTransaction(Checks, TestCase): pass
class WithCommits(Checks, TransactionTestCase): pass
"""
FIXTURE = [
    {"model": "auth.user", "pk": 1, "fields": {"username": "ada", "password": ""}},
    {"model": "tracker.slug", "pk": "acme", "fields": {}},
    {"model": "tracker.team", "pk": 7, "fields": {"slug": "acme", "members": [1]}},
]
BACKFILL = """
from django.db import migrations
class Migration(migrations.Migration):
    dependencies = [("tracker", "0001_initial")]
    operations = [migrations.RunSQL("UPDATE tracker_task SET title = ''")]
"""


def value(query: str, alias: str = "default") -> Any:
    with connections[alias].cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0]


def port() -> int:
    return int(value("SELECT inet_server_port()"))


async def async_view(request: Any, team: int) -> Any:
    return JsonResponse({"teams": [it.id async for it in Team.objects.filter(id=team)]})


def streamed_view(request: Any, team: int) -> Any:
    return StreamingHttpResponse(str(port()) for _ in range(1))


async def async_streamed_view(request: Any, team: int) -> Any:
    async def parts() -> AsyncIterator[str]:
        yield str(await Team.objects.filter(id=team).acount())

    return StreamingHttpResponse(parts())


def switching_view(request: Any, team: int, other: int) -> Any:
    """Streams the other team's count twice, and counts the request's team at the end."""
    counts = request.counts = []

    def parts() -> Iterator[int]:
        try:
            with tenant(other):
                for _ in range(2):
                    yield Team.objects.filter(id=other).count()
        finally:
            counts.append(Team.objects.filter(id=team).count())

    async def async_parts() -> AsyncIterator[int]:
        try:
            with tenant(other):
                for _ in range(2):
                    yield await Team.objects.filter(id=other).acount()
        finally:
            counts.append(await Team.objects.filter(id=team).acount())

    return StreamingHttpResponse(async_parts() if "async" in request.GET else parts())


urlpatterns = [
    path("switching/<int:team>/<int:other>", switching_view),
    path("async/<int:team>", async_view),
    path("streamed/<int:team>", streamed_view),
    path("async-streamed/<int:team>", async_streamed_view),
]


class ShardedTest(unittest.TestCase):
    """db1 is the writer, and retains the rows that have moved to db2."""

    cluster: DjangoCase
    first: Shard
    second: Shard
    ring: Any
    old_teams: list[int]

    @classmethod
    def setUpClass(cls) -> None:
        cluster = cls.cluster = DjangoCase()
        cls.addClassCleanup(cluster.doCleanups)
        cluster.setUp()
        cls.first = cluster.add_server()
        cluster.manage(cluster.copy_example("stock", is_adopted=False), "migrate")
        cls.old_teams = list(range(1001, 1021))
        cls.first.sql("""
            INSERT INTO tracker_slug SELECT generate_series(1001, 1020);
            INSERT INTO tracker_team (id, slug_id) SELECT name::bigint, name FROM tracker_slug;
            INSERT INTO tracker_task (team_id, title) SELECT id, 'old' FROM tracker_team""")
        cluster.install_with_fixes(cls.first)
        cluster.admin(f"enforce {cls.first.address}")
        cluster.start_ring()
        cls.second = cluster.join_server()
        cls.ring = cluster.client()
        for alias in connections:
            connections[alias].settings_dict["PORT"] = cls.first.server.port
        settings.ANNULUS = {
            "TABLES": cluster.tables,
            "ENDPOINTS": cluster.endpoints,
            "RING": RING,
            "TENANT": lambda request: request.resolver_match.kwargs["team"],
        }
        cls.addClassCleanup(lambda: config().close())

    def setUp(self) -> None:
        self.addCleanup(connections.close_all)
        self.near, self.far = self.create_team("db1"), self.create_team("db2")

    def create_team(self, node: str) -> int:
        slug = Slug.objects.create(name=next(names))
        ids = iter(lambda: next_id(Team), None)
        team: int = next(it for it in ids if self.ring.owner(str(it)).node_id == node)
        with tenant(team), transaction.atomic():
            wait_for_shared(slug)
            Team.objects.create(id=team, slug=slug)
        return team

    def titles(self, team: int) -> list[str]:
        with tenant(team):
            return sorted(
                Task.objects.filter(team=team).values_list("title", flat=True)
            )

    @contextmanager
    def database(self, **changed: object) -> Iterator[None]:
        connections.close_all()
        other = connection.copy()
        other.settings_dict.update(changed)
        held, connections["default"] = connections["default"], other
        try:
            yield
        finally:
            other.close()
            connections["default"] = held

    def watching_user(self) -> Any:
        """A new user who watches one task on each shard."""
        user = User.objects.create(username=next(names))
        for team in (self.near, self.far):
            with tenant(team), transaction.atomic():
                wait_for_shared(user)
                Task.objects.create(team_id=team).watchers.add(user)
        return user

    def watches(self, user: Any) -> list[int]:
        """How many rows of each shard point to the user."""
        count = "SELECT count(*) FROM tracker_task_watchers WHERE user_id = %s"
        return [shard.sql(count, user.id)[0][0] for shard in (self.first, self.second)]

    def on_user_deletion(self, action: Callable[[], object]) -> None:
        def receiver(**_: object) -> None:
            action()

        post_delete.connect(receiver, User, weak=False)
        self.addCleanup(post_delete.disconnect, receiver, User)

    def in_thread(self, work: Callable[[], Any]) -> Any:
        def run() -> Any:
            try:
                return work()
            finally:
                connections.close_all()

        return self.enterContext(ThreadPoolExecutor(1)).submit(run)

    def test_statements_and_atomic_blocks_go_to_the_tenants_shard(self) -> None:
        with connection.cursor() as cursor:
            for team, shard in [(self.far, self.second), (self.near, self.first)]:
                with tenant(team):
                    cursor.execute(
                        "SELECT inet_server_port() FROM tracker_team LIMIT 1"
                    )
                    self.assertEqual(list(cursor), [(shard.server.port,)])
                    with transaction.atomic():
                        self.assertEqual(port(), shard.server.port)
        self.assertEqual(port(), self.first.server.port)
        with self.assertRaisesRegex(db.DatabaseError, "annulus.enter"):
            Task.objects.count()

    def test_savepoints_and_on_commit_work_as_in_stock_django(self) -> None:
        seen = []
        with tenant(self.far), transaction.atomic():
            Task.objects.create(team_id=self.far, title="kept")
            transaction.on_commit(lambda: seen.append(self.titles(self.far)))
            with suppress(db.DataError), transaction.atomic():
                Task.objects.create(team_id=self.far, title="lost")
                transaction.on_commit(self.fail)
                value("SELECT 1 / 0")
            Task.objects.create(team_id=self.far, title="later")
            self.assertEqual(seen, [])
        self.assertEqual(seen, [["kept", "later"]])

    def test_a_block_runs_once_and_a_lost_transaction_is_an_error(self) -> None:
        def swallow(query: str) -> None:
            with suppress(db.Error):
                value(query)

        kill = "SELECT pg_terminate_backend(pg_backend_pid())"
        failures: list[tuple[Callable[[], object], type[Exception]]] = [
            (
                lambda: value("DO $$BEGIN RAISE SQLSTATE 'AN002'; END$$"),
                db.DatabaseError,
            ),
            (lambda: value(kill), db.OperationalError),
            (
                lambda: Task.objects.create(team_id=self.far).watchers.add(-1),
                db.IntegrityError,
            ),
            (lambda: swallow("SELECT 1 / 0"), db.InternalError),
            (lambda: swallow(kill), db.OperationalError),
            (lambda: (connection.close(), port()), db.Error),
        ]
        for fail, error in failures:
            runs = 0
            with self.assertRaises(error), tenant(self.far), transaction.atomic():
                runs += 1
                Task.objects.create(team_id=self.far, title="lost")
                transaction.on_commit(self.fail)
                fail()
            self.assertEqual((runs, self.titles(self.far)), (1, []))
            self.assertEqual(port(), self.first.server.port)

    def test_a_transaction_cannot_change_its_tenant(self) -> None:
        for outer, inner in [
            (None, self.near),
            (self.far, self.near),
            (self.far, None),
        ]:
            with tenant(outer), transaction.atomic():
                with self.assertRaises(ShardingError), tenant(inner):
                    pass
                with self.assertRaises(ShardingError):
                    each_shard(self.fail)
                with tenant(outer):
                    port()
        transaction.set_autocommit(False)
        with self.assertRaises(ShardingError), tenant(self.near):
            port()

    def test_the_opening_waits_for_a_fenced_slot_until_its_deadline(self) -> None:
        slot = self.cluster.slot(self.far)
        state = f"UPDATE annulus.slots SET state = %s WHERE slot = {slot}"
        self.second.sql(state, "fenced")
        self.addCleanup(self.second.sql, state, "serving")
        with (
            override_settings(ANNULUS={**settings.ANNULUS, "TIMEOUT": 0.5}),
            self.assertRaisesRegex(db.OperationalError, "sealed"),
        ):
            config().routing().ring.wait_for(1)  # type: ignore[union-attr]
            self.titles(self.far)
        connections.close_all()
        wait_until(
            "the sessions to end", lambda: not self.second.sql(f"SELECT pid {SESSIONS}")
        )
        waiting = self.in_thread(lambda: self.titles(self.far))
        refused = f"SELECT pid {SESSIONS} AND query = 'ROLLBACK'"
        wait_until("a refused opening", lambda: self.second.sql(refused))
        self.second.sql(state, "serving")
        self.assertEqual(waiting.result(), [])

    def test_the_isolation_level_and_read_only_are_options(self) -> None:
        level = "SHOW transaction_isolation"
        options = {"isolation_level": IsolationLevel.REPEATABLE_READ}
        with self.database(OPTIONS=options):
            with tenant(self.far), transaction.atomic():
                self.assertEqual(value(level), "repeatable read")
            strict = IsolationLevel.SERIALIZABLE
            with tenant(self.far, isolation_level=strict, read_only=True):
                with transaction.atomic():
                    self.assertEqual(value(level), "serializable")
                with self.assertRaisesRegex(db.DatabaseError, "read-only"):
                    Task.objects.create(team_id=self.far)

    def test_an_iterator_uses_a_cursor_on_the_shard(self) -> None:
        cursors = (
            "SELECT array_agg(is_holdable) FROM pg_cursors WHERE name LIKE '_django%'"
        )
        with tenant(self.far):
            Task.objects.bulk_create(Task(team_id=self.far) for _ in range(3))
            tasks = Task.objects.filter(team=self.far)
            for task in tasks.iterator(chunk_size=1):
                self.assertEqual(value(cursors), [True])
                self.assertEqual(self.titles(self.near), [])
                task.title = "seen"
                task.save()
            with transaction.atomic():
                for _ in tasks.iterator(chunk_size=1):
                    self.assertEqual(value(cursors), [False])
            self.assertIsNone(value(cursors))
        self.assertEqual(self.titles(self.far), ["seen"] * 3)

    def test_connections_persist_and_stale_ones_are_replaced(self) -> None:
        session = "SELECT pg_backend_pid()"
        with tenant(self.far):
            before = value(session)
            db.close_old_connections()
            self.assertEqual(value(session), before)
            self.second.sql("SELECT pg_terminate_backend(%s, 60000)", before)
            self.assertNotEqual(value(session), before)
            # Tenants do not need the configured host.
            with self.database(CONN_MAX_AGE=0, PORT=free_port()):
                with transaction.atomic():
                    before = value(session)
                db.close_old_connections()
                self.assertNotEqual(value(session), before)
                self.assertGreater(connection.pg_version, 0)
            with (
                self.database(NAME="absent"),
                self.assertRaisesRegex(db.OperationalError, "^conn.*absent"),
            ):
                value(session)

    def test_a_login_that_has_worked_is_retried_in_any_thread(self) -> None:
        limit = f"ALTER ROLE {APP} CONNECTION LIMIT"
        self.second.sql(f"{limit} 0")
        self.addCleanup(self.second.sql, f"{limit} -1")
        waiting = self.in_thread(lambda: self.titles(self.far))
        log = self.second.server.log
        wait_until(
            "the rejections",
            lambda: log.read_text().count("too many connections") > 2 or waiting.done(),
        )
        self.second.sql(f"{limit} -1")
        self.assertEqual(waiting.result(), [])

    def test_a_new_address_replaces_the_connection_to_the_old_one(self) -> None:
        def change_address(old: str, new: str) -> None:
            self.cluster.annulus(
                f"node address {RING} db2 --from {old} --stopped test {new}"
            )
            self.cluster.table(config().routing().ring)  # type: ignore[arg-type]

        with tenant(self.far):
            before = value("SELECT pg_backend_pid()")
            renamed = f"localhost:{self.second.server.port}"
            change_address(self.second.address, renamed)
            self.addCleanup(change_address, renamed, self.second.address)
            with transaction.atomic():
                self.assertEqual(connection.connection.info.host, "localhost")
        old = f"SELECT pid {SESSIONS} AND pid = {before}"
        wait_until("the old session to end", lambda: not self.second.sql(old))

    def test_extension_types_load_on_a_shard_while_the_host_is_down(self) -> None:
        self.second.sql("CREATE EXTENSION hstore; CREATE EXTENSION citext")
        # A new process has not looked up the host's types.
        get_hstore_oids.cache_clear()
        with self.database(PORT=free_port()), tenant(self.far):
            self.assertEqual(value("SELECT 'a=>1'::hstore"), {"a": "1"})
            self.assertEqual(value("SELECT ARRAY['a'::citext]"), ["a"])

    def test_queries_are_logged_and_copy_works(self) -> None:
        with tenant(self.far), CaptureQueriesContext(connection) as queries:
            self.titles(self.far)
            with connection.cursor() as cursor:
                query = f"SELECT id FROM tracker_team WHERE id = {self.far}"
                with cursor.copy(f"COPY ({query}) TO STDOUT") as copy:
                    self.assertEqual(list(copy.rows()), [(str(self.far),)])
        self.assertIn(f'"team_id" = {self.far}', queries[0]["sql"])

    def test_a_pooler_gets_the_connections_and_no_state(self) -> None:
        pooler = f"{HOST}:{start_pooler(self.cluster.processes, self.second.server)}"
        connections.close_all()
        with (
            override_settings(
                ANNULUS={**settings.ANNULUS, "ADDRESS": lambda _: pooler}
            ),
            tenant(self.far),
        ):
            for _ in range(6):
                Task.objects.create(team_id=self.far)
            with transaction.atomic():
                self.assertEqual(f"{HOST}:{connection.connection.info.port}", pooler)
                self.assertEqual(
                    value("SELECT count(*) FROM pg_prepared_statements"), 0
                )
                self.assertEqual(
                    len(list(Task.objects.filter(team=self.far).iterator())), 6
                )
        self.second.sql(f"SELECT pg_terminate_backend(pid, 60000) {SESSIONS}")

    def test_threads_and_tasks_have_their_own_tenants(self) -> None:
        with tenant(self.far):
            self.assertEqual(self.in_thread(port).result(), self.first.server.port)

        async def exists(team: int) -> Any:
            with tenant(team):
                await asyncio.sleep(0)
                with self.assertRaises(SynchronousOnlyOperation), transaction.atomic():
                    pass
                return await Team.objects.filter(id=team).aexists()

        async def both() -> Any:
            return await asyncio.gather(exists(self.near), exists(self.far))

        self.assertEqual(async_to_sync(both)(), [True, True])

    def test_the_middleware_covers_async_views_and_streamed_responses(self) -> None:
        async def through_asgi() -> None:
            response = await AsyncClient().get(f"/async/{self.far}")
            self.assertEqual(response.json(), {"teams": [self.far]})
            response = await AsyncClient().get(f"/async-streamed/{self.far}")
            self.assertEqual([part async for part in response], [b"1"])

        async_to_sync(through_asgi)()
        self.assertEqual(
            Client().get(f"/async/{self.far}").json(), {"teams": [self.far]}
        )
        streamed = Client().get(f"/streamed/{self.far}")
        self.assertEqual(port(), self.first.server.port)
        self.assertEqual(int(streamed.getvalue()), self.second.server.port)

    def test_a_streamed_body_keeps_its_own_tenant_until_it_is_closed(self) -> None:
        url = f"/switching/{self.far}/{self.near}"
        for chunks in (1, 2):
            response = Client().get(url)
            self.assertEqual(list(itertools.islice(response, chunks)), [b"1"] * chunks)
            response.close()
            self.assertEqual(response.wsgi_request.counts, [1])
            self.assertEqual(port(), self.first.server.port)

        async def through_asgi() -> None:
            response = await AsyncClient().get(f"{url}?async")
            parts = aiter(response)
            self.assertEqual([await anext(parts), await anext(parts)], [b"1"] * 2)
            await sync_to_async(response.close)()
            self.assertEqual(response.asgi_request.counts, [1])

        async_to_sync(through_asgi)()

    def test_shared_and_local_tables_are_written_only_on_the_writer(self) -> None:
        name = next(names)
        with tenant(self.far), transaction.atomic():
            user, _ = User.objects.get_or_create(username=name)
            Session.objects.create(session_key=name, expire_date=user.date_joined)
            self.assertTrue(Session.objects.filter(pk=name).exists())
            self.assertEqual(
                value("SELECT inet_server_port()", writer()), self.first.server.port
            )
            wait_for_shared(user)
            Team.objects.get(id=self.far).members.add(user)
        with tenant(self.far):
            self.assertEqual(User.objects.get(team=self.far), user)
        self.assertFalse(self.second.sql("TABLE django_session"))
        for team, refusal in [
            (self.near, "a shared table was written"),
            (self.far, "this shard subscribes to it"),
        ]:
            with tenant(team):
                with self.assertRaisesRegex(db.ProgrammingError, refusal):
                    User.objects.using("default").filter(id=user.id).update(email="x")
                with (
                    self.assertRaisesRegex(db.ProgrammingError, refusal),
                    transaction.atomic(),
                ):
                    value("INSERT INTO tracker_slug VALUES ('raw') RETURNING name")
                # The refused writes do not count against later transactions.
                Task.objects.create(team_id=team)
        self.assertFalse(
            self.second.sql("SELECT 1 FROM tracker_slug WHERE name = 'raw'")
        )

    def test_a_query_that_needs_the_writer_and_a_shard_is_refused(self) -> None:
        user = User.objects.create(username=next(names))
        tools = {"Exists": Exists, "router": db.router}
        with tenant(self.far):
            wait_for_shared(user)
            team = Team.objects.get(id=self.far)
            team.members.set([user])
            for query in MISROUTED:
                with self.assertRaises(ShardingError, msg=query):
                    eval(query, globals() | tools, {"team": team, "user": user})
            members = list(team.members.values_list("pk", flat=True))
            self.assertEqual(User.objects.filter(pk__in=members).update(email="x"), 1)
            self.assertNotIn(b"annulus", pickle.dumps(team))

    def test_only_a_tenants_query_on_its_shard_is_refused_a_local_table(self) -> None:
        keys = Session.objects.values("pk")
        tasks = Task.objects.filter(title__in=keys)
        self.assertEqual(each_shard(tasks.count), [0, 0])
        with tenant(self.far):
            users = User.objects.using(writer())
            self.assertFalse(users.filter(email__in=keys).exists())
            self.assertEqual(Session.objects.using("default").count(), 0)
        unlisted = self.cluster.directory / "unlisted.toml"
        unlisted.write_text(self.cluster.tables.read_text().partition("[[local]]")[0])
        with (
            override_settings(ANNULUS={**settings.ANNULUS, "TABLES": unlisted}),
            tenant(self.far),
        ):
            with self.assertRaisesRegex(ShardingError, "unlisted table django_session"):
                tasks.count()
            # It now stands for a view.
            with patch.object(Session._meta, "managed", False):
                self.assertEqual(tasks.count(), 0)

    def test_a_thread_does_not_wait_for_its_own_lock_for_ever(self) -> None:
        user = User.objects.create(username=next(names))
        users = User.objects.filter(id=user.id)
        self.enterContext(
            override_settings(ANNULUS={**settings.ANNULUS, "TIMEOUT": 0.3})
        )
        config().routing().ring.wait_for(1)  # type: ignore[union-attr]

        def add_watcher(no_key: bool) -> None:
            with tenant(self.near), transaction.atomic(using=writer()):
                locked = users.select_for_update(no_key=no_key).get()
                Task.objects.create(team_id=self.near).watchers.add(locked)

        def save_watcher() -> None:
            watchers = Task.watchers.through.objects.select_related("user")
            with tenant(self.near), transaction.atomic():
                watchers.select_for_update().get(user=user).user.save()

        add_watcher(no_key=True)
        for deadlock in (lambda: add_watcher(no_key=False), save_watcher):
            waiting = self.in_thread(deadlock)
            blocked = f"{SESSIONS} AND wait_event_type = 'Lock'"
            self.addCleanup(self.first.sql, f"SELECT pg_cancel_backend(pid) {blocked}")
            with self.assertRaisesRegex(db.OperationalError, "lock timeout"):
                waiting.result(10)

    def test_waiting_for_a_shared_row_ends_when_it_arrives(self) -> None:
        with self.second.connect() as blocker, tenant(self.far):
            with blocker.transaction():
                blocker.execute("LOCK auth_user IN SHARE MODE")
                user = User.objects.create(username=next(names))
                with self.assertRaisesRegex(TimeoutError, "subscription"):
                    wait_for_shared(user, timeout=0.1)
            wait_for_shared(user)
            self.assertTrue(User.objects.filter(id=user.id).exists())

    def test_a_shared_row_is_deleted_with_its_references_on_every_shard(self) -> None:
        user = self.watching_user()
        for _ in range(2):
            delete_shared(user)
        for shard in (self.first, self.second):
            self.assertFalse(
                shard.sql("SELECT 1 FROM auth_user WHERE id = %s", user.id)
            )
            self.assertFalse(
                shard.sql(
                    "SELECT 1 FROM tracker_task_watchers WHERE user_id = %s", user.id
                )
            )
        self.create_team("db2")  # The subscription still works.

    def test_a_deletion_that_one_shard_refuses_changes_none(self) -> None:
        user = self.watching_user()
        refusing: list[int] = []
        sent: list[int] = []
        committed: list[list[int]] = []

        def receive() -> None:
            sent.append(port())
            transaction.on_commit(lambda: committed.append(self.watches(user)))
            if sent[-1] in refusing:
                raise ProtectedError("protected", set())

        self.on_user_deletion(receive)
        for shard in (self.first, self.second):
            refusing[:] = [shard.server.port]
            with self.assertRaises(ProtectedError):
                delete_shared(user)
            self.assertEqual(self.watches(user), [1, 1])
        refusing.clear()

        # A retained row. Its foreign key is deferred, so the deletion itself succeeds.
        owners = {self.ring.owner(str(team)).node_id: team for team in self.old_teams}
        self.first.tamper(f"""INSERT INTO tracker_team_members (team_id, user_id)
            VALUES ({owners["db2"]}, {user.id})""")
        with self.assertRaises(db.IntegrityError) as refusal:
            delete_shared(user)
        self.assertEqual((self.watches(user), committed), ([1, 1], []))
        self.assertIn(f"annulus ring discard-retained {RING}", str(refusal.exception))

        self.first.tamper(f"DELETE FROM tracker_team_members WHERE user_id = {user.id}")
        sent.clear()
        delete_shared(user)
        self.assertEqual(sent, [self.second.server.port, self.first.server.port])
        self.assertEqual(committed, [[0, 0], [0, 0]])

    @pytest.mark.long
    def test_a_deletion_waits_for_a_lock_only_until_the_timeout(self) -> None:
        user = self.watching_user()
        with (
            override_settings(ANNULUS={**settings.ANNULUS, "TIMEOUT": 1}),
            self.first.connect() as blocker,
            blocker.transaction(),
        ):
            config().routing().ring.wait_for(1)  # type: ignore[union-attr]
            blocker.execute(f"SELECT FROM auth_user WHERE id = {user.id} FOR UPDATE")
            waiting = self.in_thread(lambda: delete_shared(user))
            with self.assertRaisesRegex(db.OperationalError, "lock timeout"):
                waiting.result(10)
        self.assertEqual(self.watches(user), [1, 1])

    @pytest.mark.long
    def test_a_deletion_that_reaches_a_shard_twice_begins_again(self) -> None:
        user = self.watching_user()
        sent: list[int] = []
        self.on_user_deletion(lambda: sent.append(port()))
        accept, visits = Sweep.accept, itertools.count()

        def miss_a_slot(sweep: Sweep, row: list[str], slot: int | None) -> None:
            """As if the slot had arrived after the first visit."""
            if next(visits) == 0:
                row = [*row[:2], row[2].rpartition(" ")[0]]
            accept(sweep, row, slot)

        with patch.object(Sweep, "accept", miss_a_slot):
            delete_shared(user)
        self.assertEqual((self.watches(user), len(sent)), ([0, 0], 2))

    def test_a_shared_row_is_not_deleted_while_the_writer_has_no_name(self) -> None:
        user = User.objects.create(username=next(names))
        # Without a policy, this hides the row from the application but not from the mover.
        hide = "ALTER TABLE annulus.member {} ROW LEVEL SECURITY"
        for shard in (self.first, self.second):
            shard.sql(hide.format("ENABLE"))
            self.addCleanup(shard.sql, hide.format("DISABLE"))
        with self.assertRaisesRegex(ShardingError, "run the mover"):
            delete_shared(user)
        self.assertTrue(User.objects.filter(id=user.id).exists())

    def test_raw_sql_is_refused_before_a_later_shard_without_enforcement(self) -> None:
        last = self.first if each_shard(port)[0] != port() else self.second
        security = "ALTER TABLE tracker_label {} ROW LEVEL SECURITY"
        last.sql(security.format("DISABLE"))
        self.addCleanup(last.sql, security.format("ENABLE"))
        with self.assertRaisesRegex(ShardingError, "filtered=True"):
            each_shard(lambda: self.fail(port()))

    def test_each_shard_sees_no_retained_rows_with_or_without_enforcement(self) -> None:
        old, count = (
            self.old_teams,
            "SELECT count(*) FROM tracker_task WHERE title = 'old'",
        )
        self.assertEqual(self.first.sql(count), [(len(old),)])
        self.assertEqual(sum(each_shard(lambda: value(count))), len(old))
        tasks, teams = Task.objects.filter(title="old"), Team.objects.filter(id__in=old)
        slugs = Slug.objects.filter(name__in=[str(it) for it in old])
        queries: list[Callable[[], int]] = [
            tasks.count,
            lambda: len(teams.annotate(tasks=Count("task")).filter(tasks=1)),
            lambda: len(tasks.select_related("team").select_for_update()),
            lambda: tasks.values("team").distinct().count(),
            lambda: slugs.aggregate(teams=Count("team"))["teams"],
            lambda: slugs.filter(name__in=teams.values("slug")).count(),
            lambda: Task.objects.filter(Q(title="old") | Q(id=-1)).update(title="old"),
            lambda: tasks.filter(team__slug__in=slugs.all()).update(title="old"),
        ]
        for user in (APP, HOSTED_ADMIN):
            with self.database(USER=user):
                for number, query in enumerate(queries):
                    self.assertEqual(sum(each_shard(query)), len(old), (user, number))
        with self.database(USER=HOSTED_ADMIN):
            with self.assertRaisesRegex(ShardingError, "filtered=True"):
                each_shard(lambda: value(count))
            entered = f"{count} AND annulus.is_entered(annulus.slot(team_id))"
            self.assertEqual(
                sum(each_shard(lambda: value(entered), filtered=True)), len(old)
            )

            def delete_and_undo() -> int:
                deleted: int = tasks.all()._raw_delete("default")
                transaction.set_rollback(True)
                return deleted

            self.assertEqual(sum(each_shard(delete_and_undo)), len(old))

    def test_a_filtered_write_with_a_join_has_no_correlated_subquery(self) -> None:
        tasks = Task.objects.filter(team__slug="absent")
        with self.database(USER=HOSTED_ADMIN), CaptureQueriesContext(connection) as log:
            each_shard(lambda: (tasks.update(title=""), tasks._raw_delete("default")))
            writes = [it["sql"] for it in log if " IN (SELECT" in it["sql"]]
        self.assertEqual(len(writes), 4)
        for sql in writes:
            rest = sql.partition(" IN ")[2]
            depths = itertools.accumulate((it == "(") - (it == ")") for it in rest)
            # A correlated subquery cannot run alone.
            self.first.sql(rest[: list(depths).index(0) + 1])

    def test_a_migration_uses_the_shard_that_annulus_names(self) -> None:
        cluster = self.cluster
        code = """from annulus.django import tenant
from django.db import connection
from tracker.models import Task
with tenant(1001): print("found", Task.objects.filter(title="old").count(), connection.settings_dict["PORT"])"""
        copy = cluster.copy_example("adopted")
        entered = ",".join(map(str, range(1 << cluster.slot_bits)))
        variables = {
            "ANNULUS_SHARD_ADDRESS": self.second.address,
            "PGOPTIONS": f"-c annulus.entered=,{entered},",
        }
        [(count,)] = self.second.sql(
            "SELECT count(*) FROM tracker_task WHERE title = 'old'"
        )
        with patch.dict(cluster.environment, variables):
            output = cluster.manage(copy, "shell", "-c", code)
        self.assertIn(f"found {count} {self.second.server.port}", output)


class TestRunnerTest(DjangoCase):
    def test_stock_tests_run_with_enforcement_and_no_cluster(self) -> None:
        self.add_server()
        self.environment["ANNULUS_ENDPOINTS"] = f"{HOST}:{free_port()}"
        copy = self.copy_example("adopted")
        (copy / "tracker/test_more.py").write_text(RUNNER_TESTS)
        (copy / "team.json").write_text(json.dumps(FIXTURE))
        self.assertIn("Ran 14 tests", self.manage(copy, "test", "--keepdb"))
        (copy / "tracker/migrations/0002_backfill.py").write_text(BACKFILL)
        output = self.manage(copy, "test", "--keepdb", "tracker.test_more")
        self.assertRegex(output, r"(?s)Using existing test database.*Ran 10 tests")
