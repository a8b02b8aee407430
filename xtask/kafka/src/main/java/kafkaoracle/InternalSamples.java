package kafkaoracle;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.zip.ZipEntry;
import java.util.zip.ZipFile;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.compress.Compression;
import org.apache.kafka.common.message.ConsumerProtocolAssignment;
import org.apache.kafka.common.message.ConsumerProtocolSubscription;
import org.apache.kafka.common.protocol.ApiMessage;
import org.apache.kafka.common.protocol.MessageUtil;
import org.apache.kafka.common.protocol.types.RawTaggedField;
import org.apache.kafka.common.record.internal.MemoryRecords;
import org.apache.kafka.common.record.internal.SimpleRecord;
import org.apache.kafka.common.utils.Utils;

/** Writes seeded samples of every internal record type and version with Kafka's encoders, and malformed copies. */
final class InternalSamples {
    private static final ObjectMapper JSON = new ObjectMapper().enable(JsonParser.Feature.ALLOW_COMMENTS);
    private static final int SAMPLES = 24;
    private final Random random = new Random(1);
    private final Map<String, JsonNode> definitions = new HashMap<>();
    private final List<SimpleRecord> records = new ArrayList<>();
    private int layouts;

    static void write(Path dir) throws Exception {
        InternalSamples samples = new InternalSamples();
        samples.topic(dir.resolve("__consumer_offsets-0"), "coordinator.group.generated.CoordinatorRecordType");
        samples.topic(dir.resolve("__transaction_state-0"), "coordinator.transaction.generated.CoordinatorRecordType");
        samples.topic(dir.resolve("__cluster_metadata-0"), "common.metadata.MetadataRecordType");
        System.out.print(samples.layouts);
    }

    /** Uses reflection because the record type enums share no interface. */
    private void topic(Path dir, String enumName) throws Exception {
        Class<?> types = Class.forName("org.apache.kafka." + enumName);
        boolean keyed = enumName.startsWith("coordinator");
        records.clear();
        for (Object type : types.getEnumConstants()) {
            ApiMessage key = keyed ? (ApiMessage) types.getMethod("newRecordKey").invoke(type) : null;
            ApiMessage value = (ApiMessage) types.getMethod(keyed ? "newRecordValue" : "newMetadataRecord").invoke(type);
            int id = value.apiKey();
            for (int version = 0; version <= value.highestSupportedVersion(); version++, layouts++) {
                for (int n = 0; n < SAMPLES; n++) {
                    byte[] k = keyed ? encode(key, 0, 0, id) : null;
                    byte[] v = keyed ? encode(value, version, 0, version) : encode(value, version, 1, id, version);
                    add(k, v);
                    add(k, Arrays.copyOf(v, random.nextInt(v.length)));
                    if (n > 0) continue;
                    add(k, null);
                    add(k, Arrays.copyOf(v, v.length + 2));
                    if (keyed) add(Arrays.copyOf(k, random.nextInt(k.length)), v);
                    int unknown = value.highestSupportedVersion() + 1;
                    add(k, keyed ? encode(value, version, 0, unknown) : encode(value, version, 1, id, unknown));
                }
            }
        }
        for (byte frame = 0; frame < 3; frame++) add(new byte[] {frame, 99}, new byte[] {frame, 99, 0, 0});
        MemoryRecords batch = MemoryRecords.withRecords(Compression.NONE, records.toArray(SimpleRecord[]::new));
        String name = keyed ? "00000000000000000000.log" : "00000000000000000042-0000000007.checkpoint";
        Files.write(Files.createDirectories(dir).resolve(name), Utils.toArray(batch.buffer()));
    }

    private void add(byte[] key, byte[] value) {
        records.add(new SimpleRecord(1L, key, value));
    }

    /** Encodes a random message of the same class as `template` after the given prefix bytes. */
    private byte[] encode(ApiMessage template, int version, int... prefix) throws Exception {
        Class<?> type = template.getClass();
        JsonNode definition = definition(type);
        ApiMessage message = (ApiMessage) Class.forName(type.getName() + "JsonConverter")
            .getMethod("read", JsonNode.class, short.class)
            .invoke(null, JSON.valueToTree(struct(definition, definition, version)), (short) version);
        if (includes(definition.path("flexibleVersions"), version) && random.nextInt(4) == 0) {
            message.unknownTaggedFields().add(new RawTaggedField(200, new byte[3]));
        }
        ByteBuffer body = MessageUtil.toByteBufferAccessor(message, (short) version).buffer();
        ByteBuffer bytes = ByteBuffer.allocate(prefix.length + body.remaining());
        for (int b : prefix) bytes.put((byte) b);
        return bytes.put(body).array();
    }

    /** Finds the definition of a message in its jar. The file is not always named after the message. */
    private JsonNode definition(Class<?> type) throws Exception {
        if (!definitions.containsKey(type.getSimpleName())) {
            try (ZipFile jar = new ZipFile(Path.of(type.getProtectionDomain().getCodeSource().getLocation().toURI()).toFile())) {
                for (ZipEntry entry : jar.stream().filter(e -> e.getName().endsWith(".json")).toList()) {
                    JsonNode definition = JSON.readTree(jar.getInputStream(entry));
                    definitions.put(definition.path("name").asText(), definition);
                }
            }
        }
        return definitions.get(type.getSimpleName());
    }

    private Map<String, Object> struct(JsonNode definition, JsonNode struct, int version) throws Exception {
        Map<String, Object> values = new HashMap<>();
        for (JsonNode field : struct.path("fields")) {
            boolean tagged = field.has("tag");
            if (!includes(field.path(tagged ? "taggedVersions" : "versions"), version) || tagged && random.nextInt(4) == 0) continue;
            String name = field.get("name").asText();
            boolean isNull = includes(field.path("nullableVersions"), version) && random.nextInt(3) == 0;
            values.put(Character.toLowerCase(name.charAt(0)) + name.substring(1),
                isNull ? null : value(definition, field, field.get("type").asText(), version));
        }
        return values;
    }

    private Object value(JsonNode definition, JsonNode field, String type, int version) throws Exception {
        if (type.startsWith("[]")) {
            List<Object> items = new ArrayList<>();
            for (int n = random.nextInt(3); n > 0; n--) items.add(value(definition, field, type.substring(2), version));
            return items;
        }
        String name = field.get("name").asText();
        return switch (type) {
            case "bool" -> random.nextBoolean();
            case "int8", "int16", "int32", "int64" -> pick(0, -1, -2, random.nextLong() >> 64 - Integer.parseInt(type.substring(3)));
            case "uint16" -> random.nextInt(65536);
            case "float64" -> pick(0.0, 1e-3, -1.5e-4, 1024.0, 1e7, 104857600.5, Double.NaN, Double.NEGATIVE_INFINITY);
            case "uuid" -> pick(Uuid.ZERO_UUID, new Uuid(random.nextLong(), random.nextLong())).toString();
            case "string" -> name.equals("protocolType") ? pick("consumer", "connect") : pick("", name, "\"\\/\t\033\u00e9\ud83d\ude00");
            case "bytes" -> {
                int inner = random.nextInt(5);
                if (!List.of("subscription", "assignment").contains(name) || random.nextInt(4) == 0) yield new byte[inner];
                ApiMessage message = name.equals("assignment") ? new ConsumerProtocolAssignment() : new ConsumerProtocolSubscription();
                yield encode(message, Math.min(inner, message.highestSupportedVersion()), 0, inner);
            }
            default -> {
                JsonNode struct = field;
                for (JsonNode common : definition.path("commonStructs")) if (common.get("name").asText().equals(type)) struct = common;
                yield struct(definition, struct, version);
            }
        };
    }

    private Object pick(Object... choices) {
        return choices[random.nextInt(choices.length)];
    }

    /** Tests a version range of the form `3`, `3+` or `none`. */
    private static boolean includes(JsonNode range, int version) {
        String text = range.asText();
        return text.endsWith("+") ? version >= Integer.parseInt(text.replace("+", "")) : text.equals(String.valueOf(version));
    }
}
