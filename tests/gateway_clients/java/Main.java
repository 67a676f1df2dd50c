import java.util.List;

/**
 * Usage: Main URL PROGRAM..
 *
 * <p>Runs each program's rounds in a thread, and prints its name after each round.
 */
final class Main {
    private static final long PAUSE_MS = 100;

    public static void main(String[] args) {
        for (String name : List.of(args).subList(1, args.length)) {
            new Thread(() -> repeat(name, args[0])).start();
        }
    }

    private static void repeat(String name, String url) {
        try {
            Program program = switch (name) {
                case "jedis" -> new JedisProgram(url);
                case "lettuce" -> new LettuceProgram(url);
                case "spring" -> new SpringProgram(url);
                default -> throw new IllegalArgumentException("unknown program " + name);
            };
            for (long n = 1; !System.out.checkError(); n++) {
                program.round(n);
                System.out.println(name);
                Thread.sleep(PAUSE_MS);
            }
        } catch (Exception | AssertionError error) {
            error.printStackTrace();
        } finally {
            System.exit(1);
        }
    }
}
