"""A script uses only its declared keys, on each kind of server."""

from contextlib import closing
from hashlib import sha1
from typing import Any

from harness.fleet import REDIS_8, VALKEY
from harness.gateway_case import REDIS, GatewayCase
from harness.gateway_wire import Connection, Word
from harness.processes import wait_until

SERVERS = {"n1": REDIS, "n2": REDIS_8, "n3": VALKEY}
REFUSED = "ERR --strict-scripts refuses "
# The ACL that the manual of 0.3.0 gives to a gateway.
ACL = """+multi +exec +watch +unwatch +info +command +ping +select +eval +evalsha
+script|load +time +scan +unlink +hget +hmget +hgetall +hset +hdel +hexists +dump
+restore +pttl +memory|usage +publish &annulus:load"""
VALID = [
    "",
    "return {KEYS, ARGV, ...} -- a comment",
    "(function() redis.call('RPUSH', KEYS[1], 2, 1.5) end)()",
    "return redis.call('SORT', KEYS[1], 'BY', 'nosort', 'GET', '#', 'STORE', KEYS[2])",
    "return redis.call('LMPOP', 2, KEYS[1], KEYS[2], 'LEFT')",
    "return redis.call('COPY', KEYS[1], KEYS[2], 'REPLACE')",
    "return redis.call('OBJECT', 'ENCODING', table.remove(KEYS))",
    "return redis.call('EXISTS', KEYS[1], ARGV[1])",
    "return redis.pcall('INCR', KEYS[1])",
    "return redis.pcall('SET', KEYS[1], nil)",
    "return redis.pcall('FLUSHDB', nil)",
    "return {pcall(redis.call, 'INCR', KEYS[1])}",
    "#!lua\nreturn redis.call('DEL', unpack(KEYS))",
    "#!lua",
    "#!lua flags=no-writes\nreturn redis.pcall('DEL', KEYS[1])",
    "redis.setresp(3) return type(redis.call('GET', KEYS[1]))",
    "return {#redis.call('TIME'), redis.call('PING'), redis.sha1hex(''), redis.LOG_DEBUG}",
    "local redis = redis\n\nreturn +",
]
UNDECLARED = [
    "redis.call('SET', ARGV[1], 1)",
    "return redis.pcall('SET', ARGV[1], 1)",
    "redis.pcall('SET', ARGV[1], 1) return 1",
    "#!lua\nredis.call('SET', ARGV[1], 1)",
    "KEYS[1] = ARGV[1] redis.call('SET', KEYS[1], 1)",
    "redis.call('MSET', KEYS[1], 1, ARGV[1], 1)",
    "redis.call('ZUNIONSTORE', KEYS[1], 2, KEYS[2], 'other')",
    "redis.call('XREAD', 'STREAMS', KEYS[1], 'other', 0, 0)",
    "redis.call('GETEX', ARGV[1], 'EX', 1)",
    "redis.call('PFCOUNT', ARGV[1])",
    "redis.call('SORT', KEYS[1], 'STORE', ARGV[1])",
    "redis.call('GEORADIUS', KEYS[1], 0, 0, 1, 'km', 'STORE', ARGV[1])",
    "redis.call('GET', 17)",
    "redis.call('GET', 'two\\r\\nlines\\0')",
    "redis.call('DEL', 'annulus:fence')",
]
UNNAMED = [
    "'KEYS', '*'",
    "'SCAN', 0",
    "'RANDOMKEY'",
    "'DBSIZE'",
    "'FLUSHDB'",
    "'FLUSHALL', 'SYNC'",
    "'SELECT', 1",
    "'SWAPDB', 0, 1",
    "'MOVE', KEYS[1], 1",
    "'COPY', KEYS[1], KEYS[2], 'DB', 1",
    "'SORT', KEYS[1], 'By', 'weight:*'",
    "'SORT_RO', KEYS[1], 'LIMIT', 0, 1, 'GET', '*'",
    "'NOSUCH', KEYS[1]",
    "",
]


class StrictScriptsTest(GatewayCase):
    @classmethod
    def setUpClass(cls) -> None:
        fleet = cls.start_fleet()
        fleet.bootstrap([fleet.add(it, 1)[0] for it in SERVERS.values()], {})

    def setUp(self) -> None:
        self.client = self.connect(self.gateway())

    def arguments(self, node: str) -> list[Word]:
        """Returns two declared keys, and an argument that names a third in their slot."""
        return [2, *(f"{{{self.key_on(node)}}}{name}" for name in "abc")]

    def eval(self, node: str, script: str, command: str = "EVAL") -> Any:
        return self.client.call(command, script, *self.arguments(node))

    def test_script_with_declared_keys_replies_as_on_a_plain_server(self) -> None:
        for node, program in SERVERS.items():
            port = self.processes.start_redis(program)
            plain = self.enterContext(closing(Connection(port)))
            for script in VALID:
                expected = plain.call("EVAL", script, *self.arguments(node))
                self.assertEqual(self.eval(node, script), expected, (program, script))

    def test_undeclared_key_is_not_written_even_in_the_same_slot(self) -> None:
        message = REFUSED + r"'\w+': key '.+' is not declared"
        for node in SERVERS:
            for script in UNDECLARED:
                with self.subTest(script, node=node):
                    self.assert_error(self.eval(node, script), message)
            self.assertEqual(self.client.call("EXISTS", *self.arguments(node)[1:]), 0)
        self.assert_error(self.eval("n3", "server.call('DEL', ARGV[1])"), message)
        self.assertEqual(self.eval("n3", "return server.call('INCR', KEYS[1])"), 1)

    def test_command_that_does_not_name_its_keys_is_refused(self) -> None:
        for node in SERVERS:
            for words in UNNAMED:
                with self.subTest(words, node=node):
                    self.assert_error(self.eval(node, f"redis.call({words})"), REFUSED)

    def test_script_keeps_its_digest_and_is_checked_however_it_is_called(self) -> None:
        script = "return redis.call('GET', 'other')"
        digest = sha1(script.encode()).hexdigest()
        self.assertEqual(self.client.call("SCRIPT", "FLUSH"), "OK")
        self.assert_error(self.eval("n1", script, "EVAL_RO"), REFUSED)
        for command in ("EVALSHA", "EVALSHA_RO"):
            self.assert_error(self.eval("n1", digest, command), REFUSED)
        self.assertEqual(self.client.call("SCRIPT", "LOAD", script), digest)
        self.client.call("MULTI")
        self.eval("n1", script)
        self.assert_error(self.client.call("EXEC")[0], REFUSED)

    def test_error_names_the_line_of_the_script(self) -> None:
        for node in SERVERS:
            for first in ("", "#!lua"):
                reply = self.eval(node, f"{first}\n\nerror('mine')")
                self.assert_error(reply, "ERR user_script:3: mine")
                script = f"{first}\nredis.call('SET', KEYS[1], 1)\n"
                script += "redis.call('LPOP', KEYS[1])"
                digest = sha1(script.encode()).hexdigest()
                place = f"script: {digest}, on @user_script:3.$"
                self.assert_error(self.eval(node, script), f"WRONGTYPE [^:]* {place}")

    def test_refusal_names_the_opt_out_that_allows_undeclared_keys(self) -> None:
        script, opt_out = (
            "return redis.call('DEL', ARGV[1])",
            "--strict-scripts=false",
        )
        self.assert_error(self.eval("n1", script), f"{REFUSED}.* {opt_out} ")
        self.client = self.connect(self.gateway(opt_out))
        self.assertEqual(self.eval("n1", script), 0)

    def test_old_acl_suffices_and_a_narrower_one_fails_closed(self) -> None:
        def set_user(rules: str) -> None:
            for server in self.fleet.servers.values():
                port = server.get_connection_kwargs()["port"]
                with closing(Connection(port)) as direct:
                    reply = direct.call("ACL", "SETUSER", "app", *rules.split())
                    self.assertEqual(reply, "OK")

        set_user(f"on >secret ~* +incr {ACL}")
        flags = "--server-url redis://app:secret@{service}"
        self.client = self.connect(self.gateway(flags))
        script = "return redis.call('INCR', KEYS[1])"
        self.assertEqual([self.eval(node, script) for node in SERVERS], [1, 1, 1])
        wait_until("INFO", lambda: "servers_counted:3" in self.client.call("INFO"))
        set_user("-command|getkeys")
        for node in SERVERS:
            self.assert_error(self.eval(node, script), REFUSED)
