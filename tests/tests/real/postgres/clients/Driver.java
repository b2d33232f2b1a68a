import com.zaxxer.hikari.HikariDataSource;
import java.io.StringReader;
import java.math.BigDecimal;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.sql.Timestamp;
import java.time.LocalDate;
import java.time.OffsetDateTime;
import java.util.HexFormat;
import java.util.UUID;
import org.postgresql.PGConnection;

/** pgjdbc under HikariCP. Usage: Driver [FILE]. See differential.rs for the file. */
public class Driver {
    static final HexFormat HEX = HexFormat.of();

    static void check(boolean holds, String what) {
        if (!holds) throw new AssertionError(what);
    }

    static Object parse(String field) {
        String text = field.substring(1);
        return switch (field.charAt(0)) {
            case 'i' -> Long.valueOf(text);
            case 'r' -> Double.valueOf(text);
            case 's' -> new String(HEX.parseHex(text), StandardCharsets.UTF_8);
            case 'b' -> HEX.parseHex(text);
            default -> null;
        };
    }

    static String show(Object value) {
        if (value == null) return "-";
        if (value instanceof Boolean flag) return flag ? "i1" : "i0";
        if (value instanceof String text) return "s" + HEX.formatHex(text.getBytes(StandardCharsets.UTF_8));
        if (value instanceof byte[] bytes) return "b" + HEX.formatHex(bytes);
        return (value instanceof Double ? "r" : "i") + value;
    }

    static String answer(Connection connection, String[] fields) {
        try (var statement = connection.prepareStatement(fields[0].replaceAll("\\$\\d+", "?"))) {
            for (int index = 1; index < fields.length; index++) statement.setObject(index, parse(fields[index]));
            var answer = new StringBuilder("ok");
            for (var rows = statement.execute() ? statement.getResultSet() : null; rows != null && rows.next(); ) {
                for (int index = 1; index <= rows.getMetaData().getColumnCount(); index++) {
                    answer.append('\t').append(show(rows.getObject(index)));
                }
            }
            return answer.toString();
        } catch (SQLException error) {
            return "error\t" + error.getSQLState() + "\t" + error.getMessage().replace('\n', ' ');
        }
    }

    static String answer(Connection connection, String sql) {
        return answer(connection, new String[] {sql});
    }

    static void checkTypes(Connection connection) throws SQLException {
        var at = OffsetDateTime.parse("2027-01-01T01:30:00.0005Z");
        Object[] row = {at, LocalDate.of(2026, 2, 28), new UUID(0, 7), new BigDecimal("19.99"), true};
        try (var insert = connection.prepareStatement("INSERT INTO x (at, day, key, price, flag) VALUES (?, ?, ?, ?, ?)");
                var select = connection.prepareStatement("SELECT at, day, key, price, flag FROM x WHERE at = ? AND datetime(at) = ?")) {
            for (int index = 0; index < row.length; index++) insert.setObject(index + 1, row[index]);
            check(insert.executeUpdate() == 1, "the count");
            // From the sixth time on, the driver asks for the binary formats.
            for (int round = 0; round < 8; round++) {
                select.setTimestamp(1, Timestamp.from(at.toInstant()));
                select.setTimestamp(2, Timestamp.from(at.withNano(0).toInstant()));
                var rows = select.executeQuery();
                check(rows.next(), "the row");
                for (int index = 0; index < row.length; index++) {
                    check(rows.getObject(index + 1, row[index].getClass()).equals(row[index]), "column " + index);
                }
            }
        }
    }

    static void checkBatches(Connection connection) throws SQLException {
        try (var insert = connection.prepareStatement("INSERT INTO x (s) VALUES (?)", new String[] {"id"})) {
            for (int distinct : new int[] {30, 31}) {
                for (int index = 0; index <= 30; index++) {
                    insert.setString(1, "s" + index % distinct);
                    insert.addBatch();
                }
                try {
                    check(insert.executeBatch().length == distinct, "the counts");
                } catch (SQLException error) {
                    check(distinct == 30 && error.getSQLState().equals("23505"), error.toString());
                    check(answer(connection, "SELECT count(s) FROM x").equals("ok\ti0"), "a failed batch stores nothing");
                }
            }
            var keys = insert.getGeneratedKeys();
            for (int id = 2; id <= 32; id++) check(keys.next() && keys.getInt(1) == id, "key " + id);
        }
    }

    static void checkTransactions(Connection connection) throws Exception {
        connection.setAutoCommit(false);
        var copy = connection.unwrap(PGConnection.class).getCopyAPI();
        check(copy.copyIn("COPY x (s) FROM STDIN (FORMAT csv)", new StringReader("\"a,b\"\nc\n")) == 2, "COPY");
        var savepoint = connection.setSavepoint();
        answer(connection, "DELETE FROM x");
        connection.rollback(savepoint);
        connection.commit();

        connection.setReadOnly(true);
        try (Statement statement = connection.createStatement()) {
            statement.setFetchSize(5);
            int count = 0;
            for (var rows = statement.executeQuery("SELECT * FROM x"); rows.next(); count++) {
                check(answer(connection, "SELECT 1").equals("ok\ti1"), "a statement between two fetches");
            }
            check(count == 34, count + " rows");
        }
        check(answer(connection, "DELETE FROM x").startsWith("error\t25006"), "read-only");
        connection.rollback();
    }

    public static void main(String[] arguments) throws Exception {
        try (var pool = new HikariDataSource()) {
            pool.setJdbcUrl("jdbc:postgresql://127.0.0.1:" + System.getenv("PGPORT") + "/demo?targetServerType=primary");
            pool.setUsername(System.getenv("PGUSER"));
            pool.setPassword(System.getenv("PGPASSWORD"));
            pool.setMaximumPoolSize(1);
            try (var connection = pool.getConnection()) {
                if (arguments.length == 0) {
                    checkTypes(connection);
                    checkBatches(connection);
                    checkTransactions(connection);
                    return;
                }
                for (String line : Files.readAllLines(Path.of(arguments[0]))) {
                    System.out.println(answer(connection, line.split("\t")));
                }
            }
        }
    }
}
