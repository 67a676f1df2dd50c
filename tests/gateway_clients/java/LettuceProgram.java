import io.lettuce.core.RedisClient;
import io.lettuce.core.api.StatefulRedisConnection;
import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;

/** Lettuce: strings, asynchronous counters and a transaction across slots. */
final class LettuceProgram implements Program {
    private final StatefulRedisConnection<String, String> connection;

    LettuceProgram(String url) {
        connection = RedisClient.create(url).connect();
    }

    @Override
    @SuppressWarnings("deprecation") // Applications still send SETEX.
    public void round(long n) throws Exception {
        var counts = IntStream.range(0, 16).mapToObj(index -> connection.async().incr("lettuce:counter:" + index));
        for (var count : counts.toList()) {
            equal(count.get(), n);
        }

        var client = connection.sync();
        String text = "lettuce:" + n + ":a", fields = "lettuce:" + n + ":b";
        equal(client.setex(text, 60, "value"), "OK");
        client.multi();
        client.get(text);
        client.hincrby(fields, "n", n);
        equal(client.exec().stream().toList(), List.of("value", n));
        equal(client.hgetall(fields), Map.of("n", Long.toString(n)));
        equal(client.del(text, fields), 2L);
        equal(client.get(text), null);
    }
}
