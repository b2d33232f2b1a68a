import java.sql.DriverManager;
import java.sql.SQLException;

/** Loads rows with `executeBatch` in one transaction, and prints the seconds. Usage: Batch URL ROWS */
public class Batch {
    static final int BATCH = 1000;

    static double load(String url, int rows, boolean commits) throws SQLException {
        try (var connection = DriverManager.getConnection(url);
                var insert = connection.prepareStatement("INSERT INTO orders VALUES (?, ?, ?, ?)")) {
            connection.setAutoCommit(false);
            long start = System.nanoTime();
            for (int id = 1; id <= rows; id++) {
                insert.setInt(1, id);
                insert.setString(2, "customer " + id);
                insert.setInt(3, id % 50);
                insert.setDouble(4, id / 4.0);
                insert.addBatch();
                if (id % BATCH == 0 || id == rows) insert.executeBatch();
            }
            if (commits) connection.commit();
            return (System.nanoTime() - start) / 1e9;
        }
    }

    public static void main(String[] arguments) throws SQLException {
        // The first load gives the JVM time to compile the driver.
        load(arguments[0], 50_000, false);
        System.out.println(load(arguments[0], Integer.parseInt(arguments[1]), true));
    }
}
