package kafkaoracle;

import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.StandardSocketOptions;
import java.nio.ByteBuffer;
import java.nio.channels.FileChannel;
import java.nio.channels.SocketChannel;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.FutureTask;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.common.network.TransferableChannel;
import org.apache.kafka.common.record.internal.MemoryRecords;
import org.apache.kafka.common.record.internal.RecordBatch;
import org.apache.kafka.common.record.internal.Records;
import org.apache.kafka.server.storage.log.FetchIsolation;
import org.apache.kafka.storage.internals.log.UnifiedLog;

/**
 * One pass of kseg-bench's scenario "broker": a producer appends to the logs in turn, and a sender passes the batches to a socket.
 * kseg-bench is the consumer and does the timing. Its frame.rs defines the header of a fetch.
 */
final class BrokerLoad {
    private static final int FETCH_BYTES = 1 << 20;
    private static final int CRC_AT = 17;

    private final List<UnifiedLog> logs;
    /** Batches of equal size, which the producer repeats. */
    private final ByteBuffer source;
    private final int batchBytes;
    private final int batchRecords;
    private final ByteBuffer request;
    private final ByteBuffer header;
    private final Connection connection;
    private long[] appendedNanos;
    /** The number of timed batches so far. Batch n is in log n % logs.size(). */
    private volatile int appended;

    /** Appends one untimed batch to each log, and connects to the consumer. */
    BrokerLoad(List<UnifiedLog> logs, byte[] batches, int port) throws IOException {
        this.logs = logs;
        source = ByteBuffer.wrap(batches);
        RecordBatch first = MemoryRecords.readableRecords(source).firstBatch();
        batchBytes = first.sizeInBytes();
        batchRecords = first.countOrNull();
        request = ByteBuffer.allocateDirect(batchBytes);
        header = ByteBuffer.allocateDirect(8 + 16 * (FETCH_BYTES / batchBytes));

        for (UnifiedLog log : logs) log.appendAsLeader(copy(0), 0);

        SocketChannel socket = SocketChannel.open(new InetSocketAddress("127.0.0.1", port));
        socket.setOption(StandardSocketOptions.TCP_NODELAY, true);
        connection = new Connection(socket);
    }

    /** Appends, sends and syncs the batches. Returns the JVM's CPU nanoseconds and the bytes that it read from devices. */
    List<Long> run(int batches) throws Exception {
        long cpuBefore = cpuNanos();
        long readsBefore = deviceReads();
        appendedNanos = new long[batches];
        FutureTask<Void> sending = new FutureTask<>(() -> serve(batches));
        Thread sender = new Thread(sending);
        sender.start();

        for (int n = 0; n < batches; n++) {
            MemoryRecords records = copy(n);
            appendedNanos[n] = System.nanoTime();
            logs.get(n % logs.size()).appendAsLeader(records, 0);
            appended = n + 1;
            LockSupport.unpark(sender);
        }
        for (UnifiedLog log : logs) log.flush(false);

        sending.get();
        return List.of(cpuNanos() - cpuBefore, deviceReads() - readsBefore);
    }

    void close() throws IOException {
        for (UnifiedLog log : logs) {
            if (log.recoveryPoint() != log.logEndOffset()) throw new IOException(log + " was not synced");
            log.closeQuietly();
        }
    }

    private int positionOf(int batch) { return batch % (source.capacity() / batchBytes) * batchBytes; }

    private MemoryRecords copy(int batch) {
        request.clear().put(source.array(), positionOf(batch), batchBytes);
        return MemoryRecords.readableRecords(request.flip());
    }

    private Void serve(int batches) throws IOException {
        int[] cursors = new int[logs.size()];
        try (connection) {
            for (int sent = 0; sent < batches; ) {
                while (appended == sent) LockSupport.park();

                for (int partition = 0; partition < cursors.length; partition++) {
                    int end = (appended + cursors.length - 1 - partition) / cursors.length;
                    int count = Math.min(end - cursors[partition], FETCH_BYTES / batchBytes);
                    if (count == 0) continue;

                    fetch(partition, cursors[partition], count);
                    cursors[partition] += count;
                    sent += count;
                }
            }
        }
        return null;
    }

    private void fetch(int partition, int first, int count) throws IOException {
        header.clear().putInt(partition).putInt(count);
        for (int i = first; i < first + count; i++) {
            int batch = i * logs.size() + partition;
            header.putLong(appendedNanos[batch]).putInt(batchBytes).putInt(source.getInt(positionOf(batch) + CRC_AT));
        }
        header.flip();
        while (header.hasRemaining()) connection.write(header);

        long offset = (first + 1L) * batchRecords; // after the untimed batch
        Records records = logs.get(partition).read(offset, count * batchBytes, FetchIsolation.LOG_END, true).records;
        for (int sent = 0; sent < records.sizeInBytes(); ) sent += records.writeTo(connection, sent, records.sizeInBytes() - sent);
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
