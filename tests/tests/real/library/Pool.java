import com.zaxxer.hikari.HikariDataSource;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.ResultSetMetaData;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;

/**
 * Keeps pooled connections in transactions while their server fails. For each round it creates the file `ready-N`, and
 * waits for `go-N`. Usage: Pool NAME ROUNDS
 */
public class Pool {
    static final int SIZE = 2;

    static void check(boolean holds, String what) {
        if (!holds) throw new AssertionError(what);
    }

    /** Inserts a row, and returns its generated key. */
    static long insert(Connection connection, Runnable meanwhile) throws SQLException {
        try (var statement = connection.createStatement()) {
            statement.executeUpdate("INSERT INTO t(a) VALUES('pool')");
            meanwhile.run();
            var keys = statement.getGeneratedKeys();
            check(keys.next(), "a generated key");
            long key = keys.getLong(1);
            keys.close();
            return key;
        }
    }

    static void awaitFailover(int round) {
        try {
            Files.createFile(Path.of("ready-" + round));
            for (int polls = 0; !Files.exists(Path.of("go-" + round)); polls++) {
                check(polls < 12_000, "the test goes on");
                Thread.sleep(10);
            }
        } catch (Exception error) {
            throw new IllegalStateException(error);
        }
    }

    public static void main(String[] arguments) throws Exception {
        try (var pool = new HikariDataSource()) {
            pool.setJdbcUrl("jdbc:sqlite:" + arguments[0]);
            pool.setMaximumPoolSize(SIZE);
            pool.setAutoCommit(false);
            for (int round = 0; round < Integer.parseInt(arguments[1]); round++) {
                int number = round;
                try (var connection = pool.getConnection()) {
                    // Another client takes the key meanwhile, so the transaction cannot be replayed.
                    check(insert(connection, () -> awaitFailover(number)) > 0, "the key");
                    try {
                        connection.commit();
                    } catch (SQLException lost) {
                        connection.rollback();
                    }
                }
                checkEveryConnection(pool);
            }
        }
    }

    static void checkEveryConnection(HikariDataSource pool) throws SQLException {
        List<Connection> all = new ArrayList<>();
        while (all.size() < SIZE) all.add(pool.getConnection());
        for (var connection : all) {
            try (connection; var query = connection.prepareStatement("SELECT id, a FROM t WHERE id = ?")) {
                long undone = insert(connection, () -> {});
                connection.rollback();
                check(insert(connection, () -> {}) == undone, "the rollback has freed its key");
                connection.commit();
                query.setLong(1, undone);
                var rows = query.executeQuery();
                var columns = rows.getMetaData();
                check(columns.isAutoIncrement(1), "AUTOINCREMENT");
                check(columns.isNullable(2) == ResultSetMetaData.columnNoNulls, "NOT NULL");
                check(rows.next(), "the committed row");
                rows.close();
                connection.commit();
            }
        }
    }
}
