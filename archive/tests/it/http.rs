//! The S3 client against a small HTTP server on loopback, for the replies that an object store in memory cannot give.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kseg_archive::internal::Cursor;
use kseg_archive::{Archive, Error};
use kseg_format::TopicPartition;

use crate::fixture::{Fixture, PART_BYTES, assert_records, fill, partition};
use crate::records::assert_has;
use crate::sample::some;

struct Request {
    method: String,
    key: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

type Reply = (u16, Vec<u8>);
/// Returns a reply that takes the place of the usual one.
type Rule = Box<dyn FnMut(&Request) -> Option<Reply> + Send>;

struct Server {
    objects: BTreeMap<String, Vec<u8>>,
    /// The open uploads by id, each with whether it expects checksums, and its parts.
    uploads: BTreeMap<String, (bool, BTreeMap<usize, Vec<u8>>)>,
    /// The number of requests with a part.
    parts: usize,
    missing_status: u16,
    rule: Rule,
}

fn error(status: u16, code: &str) -> Reply {
    (status, format!("<Error><Code>{code}</Code></Error>").into())
}

impl Request {
    fn read(stream: &TcpStream) -> Option<Request> {
        let mut reader = BufReader::new(stream);
        let lines =
            Vec::from_iter(reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
        let mut words = lines.first()?.split(' ');
        let method = words.next()?.to_owned();
        let url = url::Url::parse(&format!("http://server{}", words.next()?)).ok()?;
        let headers = lines.iter().filter_map(|line| line.split_once(": "));
        let headers =
            BTreeMap::from_iter(headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())));

        let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
        reader.read_exact(&mut body).ok()?;
        let key = url.path().splitn(3, '/').nth(2).unwrap_or_default().to_owned();
        Some(Request { method, key, query: url.query_pairs().into_owned().collect(), headers, body })
    }

    /// Returns the method with the names of the parameters, and the extension of the object.
    fn kind(&self) -> String {
        let extension = self.key.rsplit_once('.').unwrap_or_default().1;
        format!("{} {:?} {extension}", self.method, self.query.keys())
    }

    fn has_checksum(&self) -> bool {
        self.headers.keys().any(|name| name.starts_with("x-amz-checksum-"))
    }
}

impl Server {
    fn reply(&mut self, request: Request) -> Reply {
        self.parts += usize::from(request.query.contains_key("partNumber"));
        if let Some(reply) = (self.rule)(&request) {
            return reply;
        }

        let has_checksum = request.has_checksum();
        let Request { method, key, query, headers, body } = request;
        let xml = |root: &str, text: String| (200, format!("<{root}>{text}</{root}>").into_bytes());
        match (method.as_str(), query.get("uploadId")) {
            (_, Some(id)) if !self.uploads.contains_key(id) => error(404, "NoSuchUpload"),
            ("PUT", Some(id)) if self.uploads[id].0 != has_checksum => error(400, "InvalidRequest"),
            ("PUT", Some(id)) => {
                self.uploads.get_mut(id).unwrap().1.insert(query["partNumber"].parse().unwrap(), body);
                (200, Vec::new())
            }
            ("POST", Some(id)) => {
                let parts = self.uploads.remove(id).unwrap().1;
                self.objects.insert(key.clone(), parts.into_values().flatten().collect());
                xml("CompleteMultipartUploadResult", format!("<Key>{key}</Key><ETag>e</ETag>"))
            }
            ("DELETE", Some(id)) => {
                self.uploads.remove(id);
                (204, Vec::new())
            }
            ("POST", None) if query.contains_key("uploads") => {
                let id = format!("{key}-{has_checksum}");
                self.uploads.insert(id.clone(), (has_checksum, BTreeMap::new()));
                xml("InitiateMultipartUploadResult", format!("<UploadId>{id}</UploadId>"))
            }
            ("POST", None) => {
                let text = String::from_utf8(body).unwrap();
                let keys =
                    Vec::from_iter(text.split("<Key>").filter_map(|rest| Some(rest.split_once("</Key>")?.0)));
                self.objects.retain(|key, _| !keys.contains(&key.as_str()));
                let rows = keys.iter().map(|key| format!("<Deleted><Key>{key}</Key></Deleted>"));
                xml("DeleteResult", rows.collect())
            }
            ("PUT", None) if headers.contains_key("if-none-match") && self.objects.contains_key(&key) => {
                error(412, "PreconditionFailed")
            }
            ("PUT", None) => {
                self.objects.insert(key, body);
                (200, Vec::new())
            }
            _ if query.contains_key("list-type") => {
                let listed = self.objects.iter().filter(|(key, _)| key.starts_with(&query["prefix"]));
                let rows = listed.map(|(key, object)| {
                    let (size, time) = (object.len(), "<LastModified>2020-01-01T00:00:00Z</LastModified>");
                    format!("<Contents><Key>{key}</Key><Size>{size}</Size>{time}</Contents>")
                });
                xml("ListBucketResult", rows.collect())
            }
            _ => self
                .objects
                .get(&key)
                .map_or_else(|| error(self.missing_status, "NoSuchKey"), |object| (200, object.clone())),
        }
    }
}

/// Starts a server, and returns a fixture whose archive is at `prefix` in it.
fn start(
    prefix: &str,
    rule: impl FnMut(&Request) -> Option<Reply> + Send + 'static,
) -> (Fixture, Arc<Mutex<Server>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let server = Server {
        objects: BTreeMap::new(),
        uploads: BTreeMap::new(),
        parts: 0,
        missing_status: 404,
        rule: Box::new(rule),
    };
    let server = Arc::new(Mutex::new(server));

    let shared = server.clone();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let Some(request) = Request::read(&stream) else { continue };
            let is_head = request.method == "HEAD";
            let (status, body) = shared.lock().unwrap().reply(request);
            let head = format!(
                "HTTP/1.1 {status} \r\nContent-Length: {}\r\nETag: e\r\nConnection: close\r\n\
                 Last-Modified: Wed, 01 Jan 2020 00:00:00 GMT\r\n\r\n",
                body.len()
            );
            // The client may have cancelled the request.
            let _ = stream.write_all(&[head.as_bytes(), if is_head { &[] } else { &body }].concat());
        }
    });

    let options = [
        ("AWS_ENDPOINT_URL", &*endpoint),
        ("AWS_ACCESS_KEY_ID", "key-id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    let archive = Archive::open_with(&format!("s3://bucket/{prefix}"), options).unwrap();
    let archive = archive.grace_period(Duration::ZERO).part_bytes(PART_BYTES);
    (Fixture { archive, ..Fixture::new() }, server)
}

/// Appends three parts of records twice, with a push after each, and checks the archive.
fn assert_pushes(fixture: &Fixture, server: &Mutex<Server>) {
    for _ in 0..2 {
        fixture.edit(|store| fill(&partition(store, "events"), 40));
        assert_eq!(fixture.archive.push(fixture.path("data")).unwrap().warnings, [""; 0]);
    }
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..80);

    let objects = fixture.archive.verify(|_| {}).unwrap().objects;
    let server = server.lock().unwrap();
    assert_eq!((server.objects.len(), server.uploads.len()), (objects + 3, 0));
}

#[test]
fn keys_may_contain_the_words_of_error_codes() {
    let (fixture, server) = start("InternalError/SlowDown", |_| None);
    assert_pushes(&fixture, &server);
}

#[test]
fn an_error_in_a_successful_reply_still_counts() {
    let mut requests = 0;
    let (fixture, server) = start("SlowDown", move |request| {
        let is_complete = request.method == "POST" && request.query.contains_key("uploadId");
        requests += usize::from(is_complete);
        (is_complete && requests % 2 == 1).then(|| error(200, "InternalError"))
    });
    assert_pushes(&fixture, &server);
}

#[test]
fn checksums_are_sent_once_the_server_requires_them() {
    // The second server checks the condition of a put first, so the first rejection comes within a multipart upload.
    for scope in ["/", "/topics/"] {
        let (fixture, server) = start("app", move |request| {
            let is_rejected =
                request.method == "PUT" && !request.has_checksum() && request.key.contains(scope);
            is_rejected.then(|| error(400, "InvalidRequest"))
        });
        assert_pushes(&fixture, &server);
    }
}

#[test]
fn a_server_that_accepts_puts_gets_no_checksums() {
    let (fixture, server) = start("app", |request| {
        assert!(request.method != "PUT" || !request.has_checksum());
        None
    });
    assert_pushes(&fixture, &server);
}

#[test]
fn a_rejected_put_is_not_repeated() {
    let mut puts = 0;
    let (fixture, _) = start("app", move |request| {
        puts += usize::from(request.method == "PUT");
        (request.method == "PUT" && puts <= 2).then(|| error(400, "KMS.DisabledException"))
    });
    fixture.edit(|store| fill(&partition(store, "events"), 1));

    let result = fixture.archive.push(fixture.path("data"));
    assert!(matches!(result, Err(Error::Request { .. })), "{result:?}");
    assert_has(result, "KMS.DisabledException");
}

#[test]
fn a_part_is_sent_again_only_after_the_outage() {
    let mut failures = 0;
    let (fixture, server) = start("app", move |request| {
        let is_down =
            failures < 4 && (failures > 0 || request.query.get("partNumber").is_some_and(|n| n == "3"));
        failures += usize::from(is_down);
        is_down.then(|| error(503, "SlowDown"))
    });
    fixture.edit(|store| fill(&partition(store, "events"), 40));

    fixture.archive.push(fixture.path("data")).unwrap();
    assert_eq!(server.lock().unwrap().parts, 4);
}

#[test]
fn a_server_may_deny_requests_for_missing_objects() {
    let (fixture, server) = start("app", |_| None);
    server.lock().unwrap().missing_status = 403;
    assert_pushes(&fixture, &server);
}

#[test]
fn a_deletion_that_denies_every_key_is_not_repeated() {
    let (fixture, server) = start("app", |_| None);
    assert_pushes(&fixture, &server);

    let mut deletions = 0;
    server.lock().unwrap().rule = Box::new(move |request| {
        let is_deletion = request.query.contains_key("delete");
        deletions += usize::from(is_deletion);
        let reply = "<DeleteResult><Error><Code>AccessDenied</Code></Error></DeleteResult>";
        (is_deletion && deletions == 1).then(|| (200, reply.into()))
    });
    fixture.edit(|store| fill(&partition(store, "events"), 1));
    assert_has(fixture.archive.push(fixture.path("data")), "AccessDenied");
}

/// The number of times that the S3 client sends a request before it reports the error.
const CLIENT_ATTEMPTS: usize = 5;

/// Returns a rule that throttles the first `count` requests of each kind that `selects` accepts.
fn throttle(reply: Reply, count: usize, selects: impl Fn(&Request) -> bool + Send + 'static) -> Rule {
    let mut seen = BTreeMap::new();
    Box::new(move |request| {
        let earlier = seen.entry(request.kind()).or_insert(0);
        *earlier += 1;
        (*earlier <= count && selects(request)).then(|| reply.clone())
    })
}

/// Returns the offset that a cursor reaches in `events-0`.
fn read_to_end(archive: &Archive) -> Result<i64, Error> {
    let mut cursor = Cursor::open(archive, TopicPartition::new("events", 0))?;
    while cursor.next_event()?.is_some() {}
    Ok(cursor.position().get())
}

#[test]
fn every_kind_of_request_is_repeated_after_any_throttling() {
    let replies = [
        (400, "ThrottlingException"),
        (403, "RequestThrottled"),
        (400, "KMS.ThrottlingException"),
        (409, "SlowDown"),
        (429, "Other"),
    ];
    for (status, code) in some(2, replies) {
        let mut rule = throttle(error(status, code), 1, |_| true);
        let (fixture, server) = start("app", move |request| {
            assert!(request.method != "PUT" || !request.has_checksum(), "a throttled put counts as rejected");
            rule(request)
        });
        assert_pushes(&fixture, &server);
    }
}

#[test]
fn every_reader_outlasts_the_retries_of_the_client() {
    type Check = fn(&Fixture);
    type Filter = fn(&Request) -> bool;
    let is_segment: Filter = |request| request.key.ends_with(".log");
    let is_manifest: Filter = |request| request.key.ends_with(".json");
    let is_listing: Filter = |request| request.query.contains_key("list-type");
    let restore: Check =
        |fixture| assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..3);
    let verify: Check = |fixture| assert_eq!(fixture.archive.verify(|_| {}).unwrap().problems.len(), 0);
    let read: Check = |fixture| assert_eq!(read_to_end(&fixture.archive).unwrap(), 3);
    let expire: Check = |fixture| fixture.archive.expire_history().unwrap();
    let push: Check =
        |fixture| assert_eq!(fixture.archive.push(fixture.path("data")).unwrap().warnings, [""; 0]);
    let cases = [
        (restore, is_segment),
        (restore, is_manifest),
        (verify, is_segment),
        (read, is_segment),
        (read, is_listing),
        (expire, is_manifest),
        (push, is_listing),
    ];

    // Each case mostly waits.
    std::thread::scope(|scope| {
        for (check, selects) in cases {
            scope.spawn(move || {
                let (fixture, server) = start("app", |_| None);
                fixture.edit(|store| fill(&partition(store, "events"), 3));
                fixture.archive.push(fixture.path("data")).unwrap();

                let reply = error(400, "ThrottlingException");
                server.lock().unwrap().rule = throttle(reply, CLIENT_ATTEMPTS, selects);
                check(&fixture);
            });
        }
    });
}

#[test]
fn a_throttled_request_for_a_size_is_not_taken_for_a_loss() {
    for status in [400, 403] {
        let (fixture, server) = start("app", |_| None);
        fixture.edit(|store| fill(&partition(store, "events"), 3));
        fixture.archive.push(fixture.path("data")).unwrap();

        // The listing lags, so the restore asks for the size of each object.
        let mut throttled = BTreeSet::new();
        server.lock().unwrap().rule = Box::new(move |request| {
            if request.query.get("prefix").is_some_and(|prefix| prefix.contains("topics")) {
                return Some((200, "<ListBucketResult></ListBucketResult>".into()));
            }
            let is_first = request.method == "HEAD" && throttled.insert(request.key.clone());
            is_first.then(|| error(status, "RequestThrottled"))
        });
        assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..3);
    }
}

#[test]
fn a_reader_gives_up_if_the_throttling_does_not_end() {
    let (fixture, _) = start("app", |_| Some(error(403, "RequestThrottled")));

    let result = fixture.archive.clone().divide_waits(1000).contents();
    assert!(matches!(result, Err(Error::Request { is_denied: false, .. })), "{result:?}");
    assert_has(result, "RequestThrottled");
}
