package kafkaoracle;

import java.io.BufferedOutputStream;
import java.io.DataOutputStream;
import java.io.File;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.StandardSocketOptions;
import java.nio.ByteBuffer;
import java.nio.channels.FileChannel;
import java.nio.channels.SocketChannel;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.common.network.TransferableChannel;
import org.apache.kafka.common.record.internal.MemoryRecords;
import org.apache.kafka.common.record.internal.RecordBatch;
import org.apache.kafka.common.record.internal.Records;
import org.apache.kafka.common.utils.Time;
import org.apache.kafka.server.storage.log.FetchIsolation;
import org.apache.kafka.server.util.KafkaScheduler;
import org.apache.kafka.storage.internals.log.LogConfig;
import org.apache.kafka.storage.internals.log.LogDirFailureChannel;
import org.apache.kafka.storage.internals.log.ProducerStateManagerConfig;
import org.apache.kafka.storage.internals.log.UnifiedLog;
import org.apache.kafka.storage.log.metrics.BrokerTopicStats;

/**
 * One turn of kseg-bench's scenario "broker-kafka": a producer appends to the logs in turn, and a sender passes the batches to a socket.
 * Kafka's scheduler flushes sealed segments and deletes old ones. kseg-bench is the consumer. Its frame.rs defines the header of a fetch.
 */
final class BrokerLoad {
    private static final int FETCH_BYTES = 1 << 20;
    private static final int CRC_AT = 17;
    /** A broker's default for background.threads. */
    private static final int BACKGROUND_THREADS = 10;

    /** The arguments of "broker-open". fill has the number of untimed batches of each partition. */
    record Settings(Path root, int port, int segmentBytes, long retentionBytes, long retentionIntervalMs, long backlogBytes, int[] fill) {
        static Settings parse(String[] words) {
            int[] fill = Arrays.stream(words[7].split(",")).mapToInt(Integer::parseInt).toArray();
            return new Settings(Path.of(words[1]), Integer.parseInt(words[2]), Integer.parseInt(words[3]), Long.parseLong(words[4]),
                Long.parseLong(words[5]), Long.parseLong(words[6]), fill);
        }
    }

    private final Settings settings;
    private final KafkaScheduler scheduler = new KafkaScheduler(BACKGROUND_THREADS);
    private final LogDirFailureChannel failures = new LogDirFailureChannel(10);
    private final List<UnifiedLog> logs = new ArrayList<>();
    /** Batches of equal size, which each partition repeats. */
    private final ByteBuffer source;
    private final int batchBytes;
    private final int batchRecords;
    private final ByteBuffer request;
    private final ByteBuffer header;
    private final Connection connection;
    /** The number of unsent batches of a partition at which the producer waits. */
    private final int backlog;
    /** For each partition, a ring with the start times of its unsent appends. */
    private final long[][] appendedNanos;
    /** The number of timed batches of each partition that have been sent. */
    private final AtomicLongArray sent;
    private Thread producer;
    private Thread sender;
    /** The number of timed batches so far. Batch n is in log n % logs.size(). */
    private volatile long appended;
    /** The partition for which the producer waits, or -1. */
    private volatile int awaited = -1;
    private volatile boolean isProducing = true;
    private volatile boolean isSending = true;
    private volatile Exception retentionError;

    /** Creates and fills the logs, and connects to the consumer. */
    BrokerLoad(Settings settings, BrokerTopicStats stats) throws IOException {
        this.settings = settings;
        int partitions = settings.fill.length;
        source = ByteBuffer.wrap(Files.readAllBytes(settings.root.resolve("batches")));
        RecordBatch first = MemoryRecords.readableRecords(source).firstBatch();
        batchBytes = first.sizeInBytes();
        batchRecords = first.countOrNull();
        request = ByteBuffer.allocateDirect(batchBytes);
        header = ByteBuffer.allocateDirect(8 + 16 * (FETCH_BYTES / batchBytes));
        backlog = (int) ((settings.backlogBytes + batchBytes - 1) / batchBytes);
        appendedNanos = new long[partitions][backlog];
        sent = new AtomicLongArray(partitions);

        scheduler.startup();
        for (int partition = 0; partition < partitions; partition++) logs.add(open(partition, stats));
        scheduler.schedule("retention", this::applyRetention, settings.retentionIntervalMs, settings.retentionIntervalMs);
        fill();

        SocketChannel socket = SocketChannel.open(new InetSocketAddress("127.0.0.1", settings.port));
        socket.setOption(StandardSocketOptions.TCP_NODELAY, true);
        connection = new Connection(socket);
    }

    private UnifiedLog open(int partition, BrokerTopicStats stats) throws IOException {
        // The batches have old timestamps.
        LogConfig config = new LogConfig(Map.of("segment.bytes", settings.segmentBytes, "retention.bytes", settings.retentionBytes,
            "retention.ms", -1L, "segment.ms", Long.MAX_VALUE, "file.delete.delay.ms", 0L));
        File dir = settings.root.resolve("topic-" + partition).toFile();
        return UnifiedLog.create(dir, config, 0L, 0L, scheduler, stats, Time.SYSTEM,
            900_000, new ProducerStateManagerConfig(86_400_000, false), 600_000, failures, false, Optional.empty());
    }

    private void fill() throws IOException {
        int rounds = Arrays.stream(settings.fill).max().orElse(0);
        for (int round = 0; round < rounds; round++) {
            for (int partition = 0; partition < logs.size(); partition++) {
                if (round < settings.fill[partition]) logs.get(partition).appendAsLeader(copy(round), 0);
            }
        }
    }

    private void applyRetention() {
        try {
            for (UnifiedLog log : logs) {
                // Retention stops at the high watermark. Deleting a segment before its flush would save its writes.
                if (log.recoveryPoint() > log.highWatermark()) log.updateHighWatermark(log.recoveryPoint());
                log.deleteOldSegments();
            }
        } catch (IOException | RuntimeException error) {
            retentionError = error;
        }
    }

    /**
     * Appends and sends until the last step has ended, without a final flush.
     * Returns the number of batches, the bytes read from devices, and the JVM's CPU nanoseconds in each step.
     */
    List<Long> run(long startNanos, long stepNanos, int steps) throws Exception {
        long readsBefore = deviceReads();
        long cpu = cpuNanos();
        FutureTask<Void> producing = new FutureTask<>(() -> produce(startNanos, startNanos + steps * stepNanos));
        FutureTask<Void> sending = new FutureTask<>(this::serve);
        producer = new Thread(producing);
        sender = new Thread(sending);
        sender.start();
        producer.start();

        List<Long> cpuByStep = new ArrayList<>();
        for (int step = 1; step <= steps; step++) {
            if (isProducing) TimeUnit.NANOSECONDS.sleep(startNanos + step * stepNanos - System.nanoTime());
            long before = cpu;
            cpu = cpuNanos();
            cpuByStep.add(cpu - before);
        }
        producing.get();
        sending.get();

        List<Long> answer = new ArrayList<>(List.of(appended, deviceReads() - readsBefore));
        answer.addAll(cpuByStep);
        return answer;
    }

    /** Waits for the background tasks, and closes the logs. */
    void close() throws Exception {
        scheduler.shutdown();
        if (retentionError != null) throw retentionError;
        if (failures.hasOfflineLogDir(settings.root.toString())) throw new IOException("a background task of a log failed");

        for (UnifiedLog log : logs) log.closeQuietly();
    }

    private int positionOf(long batch) { return (int) (batch % (source.capacity() / batchBytes)) * batchBytes; }

    private MemoryRecords copy(long batch) {
        request.clear().put(source.array(), positionOf(batch), batchBytes);
        return MemoryRecords.readableRecords(request.flip());
    }

    /** Appends until endNanos, and writes the end and the latency of each append to the file "appends". */
    private Void produce(long startNanos, long endNanos) throws IOException {
        try (var times = new DataOutputStream(new BufferedOutputStream(Files.newOutputStream(settings.root.resolve("appends"))))) {
            long begin = System.nanoTime();
            for (long n = 0; n == 0 || (begin < endNanos && isSending); n++) {
                int partition = (int) (n % logs.size());
                long number = n / logs.size();
                MemoryRecords records = copy(settings.fill[partition] + number);
                waitForRoom(partition, number);

                appendedNanos[partition][(int) (number % backlog)] = System.nanoTime();
                logs.get(partition).appendAsLeader(records, 0);
                appended = n + 1;
                LockSupport.unpark(sender);

                long end = System.nanoTime();
                times.writeLong(end - startNanos);
                times.writeLong(end - begin);
                begin = end;
            }
        } finally {
            isProducing = false;
            LockSupport.unpark(sender);
        }
        return null;
    }

    private void waitForRoom(int partition, long number) {
        if (number - sent.get(partition) < backlog) return;

        awaited = partition;
        while (number - sent.get(partition) >= backlog && isSending) LockSupport.park();
        awaited = -1;
    }

    private Void serve() throws IOException {
        int partitions = logs.size();
        try (connection) {
            for (long total = 0; waitForBatch(total); ) {
                for (int partition = 0; partition < partitions; partition++) {
                    long first = sent.get(partition);
                    long end = (appended + partitions - 1 - partition) / partitions;
                    int count = (int) Math.min(end - first, FETCH_BYTES / batchBytes);
                    if (count == 0) continue;

                    fetch(partition, first, count);
                    sent.set(partition, first + count);
                    total += count;
                    if (awaited == partition) LockSupport.unpark(producer);
                }
            }
        } finally {
            isSending = false;
            LockSupport.unpark(producer);
        }
        return null;
    }

    /** Returns false if the producer has ended without appending batch n. */
    private boolean waitForBatch(long n) {
        while (appended == n && isProducing) LockSupport.park();
        return appended > n;
    }

    private void fetch(int partition, long first, int count) throws IOException {
        int filled = settings.fill[partition];
        header.clear().putInt(partition).putInt(count);
        for (long number = first; number < first + count; number++) {
            header.putLong(appendedNanos[partition][(int) (number % backlog)]);
            header.putInt(batchBytes).putInt(source.getInt(positionOf(filled + number) + CRC_AT));
        }
        header.flip();
        while (header.hasRemaining()) connection.write(header);

        // A read ends with its segment.
        for (int done = 0; done < count; ) {
            long offset = (filled + first + done) * batchRecords;
            Records records = logs.get(partition).read(offset, (count - done) * batchBytes, FetchIsolation.LOG_END, true).records;
            int size = records.sizeInBytes();
            if (size == 0 || size % batchBytes != 0) throw new IOException("the fetch at offset " + offset + " has " + size + " bytes");

            for (int written = 0; written < size; ) written += records.writeTo(connection, written, size - written);
            done += size / batchBytes;
        }
    }

    private static long cpuNanos() { return ProcessHandle.current().info().totalCpuDuration().orElseThrow().toNanos(); }

    private static long deviceReads() throws IOException {
        for (String line : Files.readAllLines(Path.of("/proc/self/io"))) {
            if (line.startsWith("read_bytes: ")) return Long.parseLong(line.split(" ")[1]);
        }
        throw new IOException("/proc/self/io has no read_bytes");
    }

    /** A blocking socket that uses sendfile, as Kafka's PlaintextTransportLayer does. */
    private record Connection(SocketChannel socket) implements TransferableChannel {
        @Override public long transferFrom(FileChannel file, long position, long count) throws IOException {
            return file.transferTo(position, count, socket);
        }
        @Override public boolean hasPendingWrites() { return false; }
        @Override public int write(ByteBuffer bytes) throws IOException { return socket.write(bytes); }
        @Override public long write(ByteBuffer[] parts) throws IOException { return socket.write(parts); }
        @Override public long write(ByteBuffer[] parts, int first, int count) throws IOException { return socket.write(parts, first, count); }
        @Override public boolean isOpen() { return socket.isOpen(); }
        @Override public void close() throws IOException { socket.close(); }
    }
}
