import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.Map;
import java.util.Properties;

/**
 * The pgjdbc clients of the drill transaction-replay. They run until standard input ends.
 *
 * <p>Arguments: the pause within a transaction and the longest pause between two, in milliseconds; then the name, the
 * INSERT and the UPDATE of each client. Each line of output holds the fields of one Attempt (checks.py).
 */
public class JdbcClients {
    private static volatile boolean isStopping;

    public static void main(String[] arguments) throws Exception {
        long thinkMs = Long.parseLong(arguments[0]), maxPauseMs = Long.parseLong(arguments[1]);
        for (int i = 2; i < arguments.length; i += 3) {
            String client = arguments[i], insert = arguments[i + 1], update = arguments[i + 2];
            new Thread(() -> {
                try {
                    for (int number = 1; !isStopping; ) {
                        try (Connection session = connect(client)) {
                            session.setAutoCommit(update.isEmpty());
                            while (!isStopping && !session.isClosed()) {
                                runTransaction(session, client, number++, insert, update, thinkMs);
                                Thread.sleep((long) (Math.random() * maxPauseMs));
                            }
                        }
                    }
                } catch (Exception error) {
                    System.err.println(client + ": " + error);
                    System.exit(1);
                }
            }).start();
        }
        System.in.readAllBytes();
        isStopping = true;
    }

    private static Connection connect(String client) throws SQLException {
        Map<String, String> variables = System.getenv();
        Properties properties = new Properties();
        properties.setProperty("user", variables.get("PGUSER"));
        properties.setProperty("password", variables.get("PGPASSWORD"));
        properties.setProperty("ApplicationName", client);
        String address = variables.get("PGHOST") + ":" + variables.get("PGPORT") + "/" + variables.get("PGDATABASE");
        return new org.postgresql.Driver().connect("jdbc:postgresql://" + address, properties);
    }

    private static void runTransaction(
            Connection session, String client, int number, String insert, String update, long thinkMs)
            throws InterruptedException, SQLException {
        long startMs = System.currentTimeMillis();
        Long seen = null;
        String sqlstate = null;
        boolean hasSentCommit = update.isEmpty();
        try {
            try (PreparedStatement statement = session.prepareStatement(insert)) {
                statement.setInt(1, number);
                ResultSet result = statement.executeQuery();
                result.next();
                seen = result.getLong(1);
            }
            if (!update.isEmpty()) {
                Thread.sleep(thinkMs);
                try (PreparedStatement statement = session.prepareStatement(update)) {
                    statement.setLong(1, seen);
                    statement.executeUpdate();
                }
                hasSentCommit = true;
                session.commit();
            }
        } catch (SQLException error) {
            sqlstate = error.getSQLState() == null ? "disconnected" : error.getSQLState();
            if (!update.isEmpty() && !session.isClosed()) {
                session.rollback();
            }
        }
        long endMs = System.currentTimeMillis();
        System.out.println(
                client + " " + number + " " + startMs + " " + endMs + " " + seen + " " + sqlstate + " " + hasSentCommit);
    }
}
