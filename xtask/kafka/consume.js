// Usage: node consume.js HOST:PORT TOPIC COUNT
// Prints the partition and offset of each record that KafkaJS delivers. Stops after COUNT records, or after a minute.
const { Kafka, logLevel } = require('kafkajs')

async function main([broker, topic, count]) {
  const kafka = new Kafka({ brokers: [broker], logLevel: logLevel.NOTHING, retry: { retries: 10 } })
  const consumer = kafka.consumer({ groupId: 'kafkajs', maxWaitTimeInMs: 100 })
  const lines = []
  const finish = () => process.stdout.write(lines.join(''), () => process.exit(0))
  setTimeout(finish, 60_000)

  await consumer.connect()
  await consumer.subscribe({ topic, fromBeginning: true })
  await consumer.run({
    eachMessage: async ({ partition, message }) => {
      lines.push(`${partition} ${message.offset}\n`)
      if (lines.length === Number(count)) finish()
    },
  })
}

main(process.argv.slice(2))
