import java.time.Duration;
import java.util.*;
import java.util.concurrent.Future;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/** Produces numbers to two partitions until the standard input has a byte, and checks that each is stored once and in order. */
public class RoundTrip {
    public static void main(String[] arguments) throws Exception {
        int count = produce(arguments[0]);
        consume(arguments[0], count);
        System.out.println(count);
    }

    static int produce(String address) throws Exception {
        Map<String, Object> config = Map.of(
            "bootstrap.servers", address,
            "compression.type", "lz4",
            "batch.size", 512,
            // As in Kafka, a log may remember only a producer's last batch after a restart.
            "max.in.flight.requests.per.connection", 1);
        List<Future<RecordMetadata>> sent = new ArrayList<>();

        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            for (int remaining = 1000; remaining > 0; remaining -= Math.min(System.in.available(), 1)) {
                int number = sent.size();
                sent.add(producer.send(new ProducerRecord<>("numbers", number % 2, null, "" + number)));
                if (number >= 500) sent.get(number - 500).get();
                if (number == 2000) System.out.println("producing");
            }
        }

        for (var result : sent) result.get();
        return sent.size();
    }

    static void consume(String address, int count) {
        Map<String, Object> config = Map.of("bootstrap.servers", address, "auto.offset.reset", "earliest");
        long deadline = System.nanoTime() + Duration.ofMinutes(2).toNanos();

        try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(List.of(new TopicPartition("numbers", 0), new TopicPartition("numbers", 1)));
            for (int received = 0; received < count; ) {
                if (System.nanoTime() > deadline) throw new AssertionError("received " + received + " of " + count);
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    if (Long.parseLong(record.value()) != record.offset() * 2 + record.partition()) throw new AssertionError(record);
                    received++;
                }
            }
        }
    }
}
