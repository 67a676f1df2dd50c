import java.time.Duration;
import org.springframework.cache.Cache;
import org.springframework.data.redis.cache.RedisCacheManager;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.StringRedisTemplate;

/** Spring Data Redis: a template and the cache abstraction, which clears with KEYS. */
final class SpringProgram implements Program {
    private final StringRedisTemplate template;
    private final Cache cache;

    SpringProgram(String url) {
        var factory = new LettuceConnectionFactory(LettuceConnectionFactory.createRedisConfiguration(url));
        factory.start();
        template = new StringRedisTemplate(factory);
        cache = RedisCacheManager.create(factory).getCache("pages");
    }

    @Override
    public void round(long n) {
        var values = template.opsForValue();
        for (int index = 0; index < 16; index++) {
            equal(values.increment("spring:counter:" + index), n);
        }

        String key = "spring:" + n;
        equal(values.setIfAbsent(key, "first", Duration.ofMinutes(1)), true);
        equal(values.setIfAbsent(key, "second", Duration.ofMinutes(1)), false);
        equal(values.get(key), "first");
        equal(template.delete(key), true);

        // These methods are synchronous, whereas put, evict and clear may return early.
        for (int index = 0; index < 8; index++) {
            equal(cache.putIfAbsent(n + ":" + index, index), null);
            equal(cache.get(n + ":" + index, Integer.class), index);
        }
        equal(cache.invalidate(), true);
        for (int index = 0; index < 8; index++) {
            equal(cache.get(n + ":" + index), null);
        }
    }
}
