import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.io.PrintStream;
import java.util.Properties;

/** Debezium's engine with the settings on standard input. It writes one event per line to the given file. */
public class Engine {
    public static void main(String[] arguments) throws Exception {
        Properties settings = new Properties();
        settings.load(System.in);
        PrintStream events = new PrintStream(arguments[0]);
        DebeziumEngine.create(Json.class)
            .using(settings)
            .notifying(event -> events.println(event.value()))
            .build()
            .run();
        System.exit(1);  // the engine returns only when it has given up
    }
}
