package kafkaoracle;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.file.Path;
import java.util.Map;
import org.apache.kafka.tools.DumpLogSegments;

/** Runs kafka-dump-log many times in one JVM. A request is {"args": [...]} or {"samples": DIR}. */
final class Dumps {
    private Dumps() { }

    static void serve(PrintStream responses) throws Exception {
        ObjectMapper json = new ObjectMapper();
        BufferedReader requests = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line; (line = requests.readLine()) != null; ) {
            JsonNode request = json.readTree(line);
            ByteArrayOutputStream out = new ByteArrayOutputStream(), err = new ByteArrayOutputStream();
            System.setOut(new PrintStream(out, true, UTF_8));
            System.setErr(new PrintStream(err, true, UTF_8));
            boolean ok = true;
            try {
                if (request.has("samples")) InternalSamples.write(Path.of(request.get("samples").asText()));
                else DumpLogSegments.main(json.treeToValue(request.get("args"), String[].class));
            } catch (Exception e) {
                e.printStackTrace();
                ok = false;
            }
            responses.println(json.writeValueAsString(Map.of("ok", ok, "out", out.toString(UTF_8), "err", err.toString(UTF_8))));
            responses.flush();
        }
    }
}
