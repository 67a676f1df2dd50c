"""The load reports that the Redis helper publishes for the agents."""

import os
from unittest import mock

from .common import opened
from .redis_case import SNAPSHOT, RedisCase, calls
from .rings import ring


def report_after(seconds):
    return mock.patch("annulus.redis_load._INTERVAL_SECONDS", seconds)


def slot_of(key):
    return opened(ring(10, [0])).route(key).slot


def subscribe(test, at):
    """Returns a function that gives a node's next report, from the epoch on."""
    channel = test.servers[at].pubsub()
    test.addCleanup(channel.close)
    channel.subscribe("annulus:load")
    channel.get_message(timeout=30)

    def next_report():
        words = channel.get_message(timeout=30)["data"].decode().split(" ")
        name = [f"{SNAPSHOT.ring}/n{at}", SNAPSHOT.cluster_id, "0", "1"]
        test.assertEqual(words[:4], name)
        return [int(word) for word in words[4:]]

    return next_report


class Load(RedisCase):
    def test_only_requests_that_follow_ownership_are_reported_by_slot(self):
        owner, replica, slot = subscribe(self, 0), subscribe(self, 1), slot_of("a")
        cache = self.cache(self.ring(10, [0, 1]))
        with report_after(0):
            cache.set("a", "1")
            self.assertEqual([owner(), replica()], [[10, 1, 1], [10, 1, 1]])
            self.assertEqual(cache.get_many(["a", "b"]), [b"1", None])
            self.assertEqual(owner(), [10, 1, 0, slot, slot_of("b")])
            self.cache(self.ring(10, [0, 1], down=[0])).get("a")
            self.assertEqual(replica(), [10, 1, 1])
            self.cache(self.ring(10, [0])).delete("a")
            self.assertEqual(owner(), [10, 1, 0, slot])

    def test_a_report_waits_for_500_keys_and_names_its_oldest_epoch(self):
        owner = subscribe(self, 0)
        cache = self.cache(self.ring(10, [0]), self.ring(12, [0]))
        with report_after(3_600):
            cache.get("a")
            owner()
            self.fence(0, 12)
            cache.get("a")
            self.assertEqual(calls(self.servers[0], "publish"), 1)
            cache.get_many(map(str, range(498)))
        report = owner()
        self.assertEqual((report[:3], len(report[3:])), ([10, 3, 0], 500))

    def test_a_denied_report_fails_no_request_and_is_not_repeated_at_once(self):
        server = self.own_server(0)
        for rule in ("resetchannels", "-publish"):
            server.execute_command("ACL", "SETUSER", "default", rule)
            server.config_resetstat()
            cache = self.cache(self.ring(10, [0]))
            with report_after(0):
                cache.set("a", rule)
                self.assertEqual(cache.get("a"), rule.encode())
            stats = server.info("commandstats")["cmdstat_publish"]
            self.assertEqual(stats["rejected_calls"], 1)

    def test_reports_can_be_turned_off(self):
        cache = self.cache(self.ring(10, [0]), report_load=False)
        cache.set("a", "1")
        self.assertEqual(cache.get("a"), b"1")
        self.assertEqual(calls(self.servers[0], "publish"), 0)
        self.assertRaises(TypeError, self.cache, self.ring(10, [0]), report_load="no")

    def test_a_forked_child_does_not_repeat_its_parents_counts(self):
        owner, cache = subscribe(self, 0), self.cache(self.ring(10, [0]))
        with report_after(3_600):
            for _ in range(3):
                cache.get("a")
            owner()
            if (child := os.fork()) == 0:
                try:
                    cache.get("b")
                finally:
                    os._exit(0)
        os.waitpid(child, 0)
        self.assertEqual(owner(), [10, 1, 0, slot_of("b")])
