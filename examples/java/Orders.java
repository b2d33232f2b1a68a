import com.zaxxer.hikari.HikariDataSource;
import java.sql.SQLException;
import java.time.OffsetDateTime;
import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import javax.sql.DataSource;

/** Eight workers place orders until the stock is sold out. */
public class Orders {
    static final int WORKERS = 8;

    /** Returns the id of the order, or 0 if nothing is left. */
    static long place(DataSource pool, String item) throws SQLException {
        try (var connection = pool.getConnection();
                var take = connection.prepareStatement("UPDATE stock SET count = count - 1 WHERE item = ? AND count > 0");
                var insert = connection.prepareStatement("INSERT INTO orders (item, placed) VALUES (?, ?) RETURNING id")) {
            // The pool rolls back a transaction that is not committed.
            connection.setAutoCommit(false);
            take.setString(1, item);
            if (take.executeUpdate() == 0) return 0;
            insert.setString(1, item);
            insert.setObject(2, OffsetDateTime.now());
            var rows = insert.executeQuery();
            rows.next();
            long id = rows.getLong("id");
            connection.commit();
            return id;
        }
    }

    public static void main(String[] arguments) throws Exception {
        var workers = Executors.newFixedThreadPool(WORKERS);
        try (var pool = new HikariDataSource()) {
            pool.setJdbcUrl(System.getenv("DATABASE_URL"));
            pool.setUsername("app");
            pool.setPassword(System.getenv("QUORATE_TOKEN"));
            Callable<Void> worker = () -> {
                for (long id; (id = place(pool, "tea")) != 0; ) System.out.println("order " + id);
                return null;
            };
            for (var result : workers.invokeAll(Collections.nCopies(WORKERS, worker))) result.get();
        } finally {
            workers.shutdown();
        }
    }
}
