import java.util.List;
import java.util.Map;
import redis.clients.jedis.RedisClient;

/** Jedis: strings, counters and a transaction across slots. */
final class JedisProgram implements Program {
    private final RedisClient client;

    JedisProgram(String url) {
        client = RedisClient.create(url);
    }

    @Override
    @SuppressWarnings("deprecation") // Applications still send SETEX.
    public void round(long n) {
        for (int index = 0; index < 16; index++) {
            equal(client.incr("jedis:counter:" + index), n);
        }

        String text = "jedis:" + n + ":a", fields = "jedis:" + n + ":b";
        equal(client.setex(text, 60, "value"), "OK");
        try (var transaction = client.multi()) {
            transaction.get(text);
            transaction.hincrBy(fields, "n", n);
            equal(transaction.exec(), List.of("value", n));
        }
        equal(client.hgetAll(fields), Map.of("n", Long.toString(n)));
        equal(client.del(text, fields), 2L);
        equal(client.get(text), null);
    }
}
