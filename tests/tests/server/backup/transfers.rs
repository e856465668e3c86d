//! Transfers to an S3 server in memory, which refuses requests as some real ones do.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use eagle_tests::wait::wait_until;

use super::{
    aged::PastTimeline,
    bucket::bucket_at,
    fixture::{TestStore, backup_info, call, new_dir, note_digest, run, stop, write_megabytes},
};

/// The prefix of the backup's keys.
pub(super) const ROOT: &str = "shop/eu/";
const PAGE_LEN: usize = 1000;

/// Gets the head of a request in lowercase, and returns the status and message of a refusal.
type RefusalFn = Box<dyn FnMut(&str) -> Option<(u16, &'static str)> + Send>;

pub(super) struct MemoryBucket {
    pub(super) objects: BTreeMap<String, Vec<u8>>,
    /// Further segments, which take no memory.
    pub(super) past: PastTimeline,
    parts: BTreeMap<String, Vec<u8>>,
    /// The request lines that it has accepted.
    accepted: Vec<String>,
    refusal: RefusalFn,
}

/// An empty bucket that refuses nothing.
pub(crate) fn memory_bucket() -> TestStore {
    MemoryBucket::start(Box::new(|_| None)).0
}

impl MemoryBucket {
    pub(super) fn start(refusal: RefusalFn) -> (TestStore, Arc<Mutex<Self>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let store = bucket_at(listener.local_addr().unwrap().port(), &[]);
        let (objects, past, parts, accepted) = Default::default();
        let bucket = Arc::new(Mutex::new(Self { objects, past, parts, accepted, refusal }));
        let served = bucket.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let bucket = served.clone();
                thread::spawn(move || Self::serve(&bucket, &stream));
            }
        });
        (store, bucket)
    }

    fn serve(bucket: &Mutex<Self>, mut stream: &TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        let lines = reader.by_ref().lines().map_while(Result::ok).take_while(|it| !it.is_empty());
        let head = lines.collect::<Vec<_>>().join("\n").to_lowercase().replace("%2f", "/");
        let header = |name| head.lines().find_map(|line| line.strip_prefix(name));
        let mut body = vec![0; header("content-length: ").unwrap_or("0").parse().ok()?];
        reader.read_exact(&mut body).ok()?;
        let refusal = (bucket.lock().ok()?.refusal)(&head);
        let (mut status, mut body) = match refusal {
            Some((status, message)) => (status, message.into()),
            None => bucket
                .lock()
                .ok()?
                .respond(head.lines().next()?, body)
                .map_or((404, Vec::new()), |body| (200, body)),
        };
        // By this clock, each listed object is old.
        let mut headers = "ETag: 1\r\nLast-Modified: Thu, 01 Jan 2099 00:00:00 GMT\r\n".to_owned();
        if let Some(range) = header("range: bytes=").filter(|_| status == 200) {
            let (first, last) = range.split_once('-')?;
            headers += &format!("Content-Range: bytes {range}/{}\r\n", body.len());
            (status, body) = (206, body[first.parse().ok()?..=last.parse().ok()?].to_vec());
        }
        headers += &format!("Connection: close\r\nContent-Length: {}\r\n", body.len());
        write!(stream, "HTTP/1.1 {status} -\r\n{headers}\r\n").ok()?;
        stream.write_all(if head.starts_with("head") { &[] } else { &body }).ok()
    }

    fn respond(&mut self, line: &str, body: Vec<u8>) -> Option<Vec<u8>> {
        self.accepted.push(line.to_owned());
        let words: Vec<&str> = line.split([' ', '?', '&']).collect();
        let query = |name| words.iter().find_map(|word| word.strip_prefix(name));
        let key = words[1].trim_start_matches("/backup/").to_owned();
        match (words[0], query("partnumber="), query("prefix=")) {
            (_, _, Some(prefix)) => {
                return Some(self.list(
                    prefix,
                    query("start-after="),
                    query("delimiter").is_some(),
                ));
            }
            ("put", Some(number), _) => self.parts.insert(number.to_owned(), body),
            ("put", ..) => self.objects.insert(key, body),
            ("post", ..) if query("delete").is_some() => return self.delete_all(&body),
            ("post", ..) if query("uploads").is_some() => None,
            ("post", ..) => {
                let parts: Vec<_> = std::mem::take(&mut self.parts).into_values().collect();
                self.objects.insert(key, parts.concat())
            }
            ("delete", ..) => self.objects.remove(&key),
            _ => return self.objects.get(&key).cloned(),
        };
        Some(b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>".into())
    }

    fn delete_all(&mut self, request: &[u8]) -> Option<Vec<u8>> {
        let mut rows = String::new();
        for rest in str::from_utf8(request).ok()?.split("<Key>").skip(1) {
            let (key, _) = rest.split_once('<')?;
            self.objects.remove(key);
            self.past.delete(key);
            rows += &format!("<Deleted><Key>{key}</Key></Deleted>");
        }
        Some(format!("<DeleteResult>{rows}</DeleteResult>").into())
    }

    fn list(&self, prefix: &str, after: Option<&str>, lists_folders: bool) -> Vec<u8> {
        let objects = self.objects.iter().filter(|(key, _)| Some(&***key) > after);
        let past = self.past.segments_after(after.unwrap_or_default().trim_start_matches(ROOT));
        let past = past.take(PAGE_LEN).map(|name| (format!("{ROOT}{name}"), 0));
        let objects = objects.map(|(key, bytes)| (key.clone(), bytes.len())).chain(past);
        let rows = objects.filter_map(|(key, bytes)| {
            Some(match key.strip_prefix(prefix)?.split_once('/').filter(|_| lists_folders) {
                Some((name, _)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>")
                }
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{bytes}</Size>\
                     <LastModified>2001-01-01T00:00:00Z</LastModified></Contents>"
                ),
            })
        });
        let page: String = rows.collect::<BTreeSet<_>>().into_iter().take(PAGE_LEN).collect();
        format!("<Result>{page}</Result>").into()
    }
}

#[test]
fn a_store_may_demand_checksums_and_lack_bulk_deletes_and_conditional_writes() {
    // When it refuses all deletions, INFO says so.
    let (store, bucket) = MemoryBucket::start(Box::new(|head| {
        if head.starts_with("put") && !head.contains("x-amz-checksum-") {
            return Some((400, "Object Lock needs Content-MD5 or x-amz-checksum-"));
        }
        (head.contains("?delete") || head.contains("if-none-match")).then_some((501, ""))
    }));
    let server =
        store.start(&new_dir(), "--backup-retention 1s --backup-snapshot-interval 1", "ok");
    assert!(server.wait_for_log("backup-retention is only 1 seconds"));
    run(server.address(), "SET a 1");
    wait_until("a deletion", || {
        bucket.lock().unwrap().accepted.iter().any(|it| it.starts_with("delete"))
    });
    bucket.lock().unwrap().refusal = Box::new(|head| head.contains("delete").then_some((403, "")));
    wait_until("an error", || backup_info(server.address(), "last_error").contains("not deleted"));
    stop(server, "TERM");
    assert_eq!(call(store.restore("").address(), "GET a"), "1");
}

#[test]
fn a_transfer_repeats_only_the_part_that_has_failed() {
    // The second part of the upload, and of the download, fails more often than the client retries.
    let mut failures = [("partnumber=2", 0..5), ("bytes=8388608-", 0..5)];
    let (store, bucket) = MemoryBucket::start(Box::new(move |head| {
        let (_, left) = failures.iter_mut().find(|(part, _)| head.contains(part))?;
        left.next().map(|_| (503, "SlowDown"))
    }));
    let first_store = TestStore::new();
    let server = first_store.start(&new_dir(), "--backup-interval 0", "ok");
    write_megabytes(server.address(), 0..9);
    let server = store.start(&stop(server, "TERM"), "--rdbcompression no", "ok");
    let point = note_digest(server.address());
    stop(server, "TERM");
    store.assert_restores(&point);
    let accepted = &bucket.lock().unwrap().accepted;
    let count =
        |verb| accepted.iter().filter(|it| it.starts_with(verb) && it.contains(".rdb")).count();
    assert_eq!([count("put"), count("get")], [2, 2], "{accepted:?}");
}
