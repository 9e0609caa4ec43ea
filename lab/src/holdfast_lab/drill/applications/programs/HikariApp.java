import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;

/** The application with HikariCP and pgjdbc. See README.md for its input and output. */
public class HikariApp {
    public static void main(String[] arguments) {
        // begin pool
        var config = new HikariConfig();
        config.setJdbcUrl(System.getenv("JDBC_URL"));
        config.setUsername(System.getenv("PGUSER"));
        config.setPassword(System.getenv("PGPASSWORD"));
        config.setMaximumPoolSize(3);
        config.setConnectionTimeout(35_000);
        var pool = new HikariDataSource(config);
        // end pool
        var input = new BufferedReader(new InputStreamReader(System.in));
        input.lines().forEach(line -> new Thread(() -> respond(pool, line.split(" "))).start());
    }

    static void respond(HikariDataSource pool, String[] words) {
        int request = Integer.parseInt(words[1]);
        int account = Integer.parseInt(words[2]);
        String response;
        try (Connection connection = pool.getConnection()) {
            response = "ok " + handle(connection, words[0], request, account, Integer.parseInt(words[3]));
        } catch (SQLException | InterruptedException error) {
            response = "error " + error.toString().replaceAll("\\s+", " ");
        }
        System.out.println(request + " " + response);
    }

    static int handle(Connection connection, String kind, int request, int account, int pauseMs)
            throws SQLException, InterruptedException {
        if (kind.equals("read")) {
            return execute(connection, "SELECT writes FROM accounts WHERE id = ?", account);
        }
        if (kind.equals("insert")) {
            return insertOrder(connection, account, request);
        }
        connection.setAutoCommit(false); // the pool rolls back after an error, and restores this setting
        int value = execute(connection, "SELECT balance FROM accounts WHERE id = ?", account);
        if (kind.equals("order")) {
            value = insertOrder(connection, account, request);
            Thread.sleep(pauseMs);
            execute(connection, "INSERT INTO items (order_id, request) VALUES (?, ?)", value, request);
        } else {
            execute(connection, "UPDATE accounts SET balance = balance + 1 WHERE id = ?", account);
            Thread.sleep(pauseMs);
            execute(connection, "INSERT INTO payments VALUES (?, ?, ?)", account, request, value);
        }
        connection.commit();
        return value;
    }

    static int insertOrder(Connection connection, int account, int request) throws SQLException {
        String sql = "INSERT INTO orders (account_id, request) VALUES (?, ?)";
        try (PreparedStatement statement = connection.prepareStatement(sql, new String[] {"id"})) {
            statement.setInt(1, account);
            statement.setInt(2, request);
            statement.executeUpdate();
            return readValue(statement.getGeneratedKeys());
        }
    }

    static int execute(Connection connection, String sql, int... values) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            for (int i = 0; i < values.length; i++) {
                statement.setInt(i + 1, values[i]);
            }
            return statement.execute() ? readValue(statement.getResultSet()) : statement.getUpdateCount();
        }
    }

    static int readValue(ResultSet rows) throws SQLException {
        rows.next();
        return rows.getInt(1);
    }
}
