import java.util.Objects;

/** A scenario that is repeated on the same connections. */
interface Program {
    /** Runs round {@code n}, counted from 1. */
    void round(long n) throws Exception;

    default void equal(Object found, Object expected) {
        if (!Objects.equals(found, expected)) {
            throw new AssertionError("found " + found + ", expected " + expected);
        }
    }
}
