//! Manifests that have a valid checksum and invalid contents.

use futures::executor::block_on;
use kseg_archive::Error;
use kseg_archive::object_store::ObjectStoreExt;
use kseg_format::crc32c_append;
use kseg_store::Store;
use serde_json::{Value, json};

use crate::fixture::{files, partition, time};
use crate::sample::{points, share};
use crate::scratch::scratch;
use crate::server::Client;
use crate::stores::{CONSUMER, add_segment, open, uploaded};

/// Returns an archive with a sealed segment, an active one and a position, and the contents of its manifest.
fn archived() -> (Client, Value) {
    let (disk, client) = uploaded();
    let store = open(&disk, &client);
    add_segment(&store, "events").unwrap();
    partition(&store, "events").save_position(CONSUMER, 3).unwrap();
    store.close().unwrap();
    let contents = contents(&client);
    (client, contents)
}

/// Returns the stored contents of the newest manifest.
pub(crate) fn contents(client: &Client) -> Value {
    let path = client.manifest().unwrap().into();
    let read = async { client.objects.get(&path).await?.bytes().await };
    serde_json::from_slice::<Value>(&block_on(read).unwrap()).unwrap()["contents"].take()
}

pub(crate) fn with_manifest(base: &Client, contents: &Value) -> Client {
    let (client, contents) = (base.fork(), contents.to_string());
    let checksum = crc32c_append(0, contents.as_bytes());
    let text = format!(r#"{{"version":2,"crc32c":{checksum},"contents":{contents}}}"#);
    block_on(client.objects.put(&base.manifest().unwrap().into(), text.into())).unwrap();
    for copy in client.names().into_iter().filter(|name| name.ends_with(".copy")) {
        block_on(client.objects.delete(&copy.into())).unwrap();
    }
    client
}

/// Returns copies of `value` in which one number, string or key is replaced, each with a description.
fn mutations(value: &Value) -> Vec<(String, Value)> {
    let names = ["../../outside", "\u{1b}[2J\0"];
    let nested = |key: String, inner: &Value| {
        let replace = |(change, new): (String, Value)| {
            let mut outer = value.clone();
            *outer.pointer_mut(&format!("/{key}")).unwrap() = new;
            (format!("/{key}{change}"), outer)
        };
        mutations(inner).into_iter().map(replace).collect::<Vec<_>>()
    };
    let replaced = |values: &[Value]| values.iter().map(|new| (format!(" = {new}"), new.clone())).collect();
    match value {
        Value::Number(_) => {
            replaced(&[json!(0), json!(i32::MAX), json!(i64::MIN), json!(i64::MAX), json!(u64::MAX)])
        }
        Value::String(_) => replaced(&names.map(Value::from)),
        Value::Bool(old) => replaced(&[json!(!old)]),
        Value::Null => Vec::new(),
        Value::Array(items) => {
            items.iter().enumerate().flat_map(|(index, item)| nested(index.to_string(), item)).collect()
        }
        Value::Object(fields) => {
            let mut all = Vec::new();
            for (key, field) in fields {
                all.extend(nested(key.clone(), field));
                for name in names.into_iter().chain(["2147483647"]) {
                    let mut fields = fields.clone();
                    fields.remove(key);
                    fields.insert(name.to_owned(), field.clone());
                    all.push((format!("/{key} renamed to {name:?}"), fields.into()));
                }
            }
            all
        }
    }
}

#[test]
fn no_value_in_a_manifest_makes_a_restore_panic_or_leave_its_target() {
    let (base, contents) = archived();
    let mut outcomes = [0, 0];
    let mutations = Vec::from_iter(mutations(&contents));
    for (change, contents) in points(0..mutations.len() as u64, 4).map(|n| &mutations[n as usize]) {
        println!("{change}");
        let (archive, temp) = (with_manifest(&base, contents).archive(), scratch());
        let parent = temp.path().join("a/b");
        let results = [
            archive.restore(parent.join("all")),
            archive.restorer().until(time(5)).run(parent.join("until"), |_| {}),
        ];
        for (result, name) in results.iter().zip(["all", "until"]) {
            outcomes[usize::from(result.is_ok())] += 1;
            match result {
                Ok(_) => drop(Store::open_read_only(parent.join(name)).unwrap()),
                Err(error) => {
                    assert!(!error.to_string().contains(char::is_control), "{error}");
                    let target = parent.join(name);
                    let notice = [".lock", "kseg-topics.json"].map(|file| target.join(file));
                    assert!(!target.exists() || files(&target) == notice);
                }
            }
            std::fs::remove_dir_all(parent.join(name)).ok();
        }
        assert_eq!(files(temp.path()), [""; 0].map(std::path::PathBuf::from));
        assert_eq!(archive.contents().is_ok(), archive.verify(|_| {}).is_ok());
    }
    assert!(outcomes.iter().all(|&count| count > share(50, 4)), "{outcomes:?}");
}

#[test]
fn a_manifest_with_a_foreign_path_or_a_huge_number_is_damaged() {
    let (base, contents) = archived();
    let (key, topic) = contents["topics"].as_object().unwrap().iter().next().unwrap();
    let file = |size: u64| json!({"upload": [1, 1], "size": size, "crc32c": 0});
    let segment = format!("/topics/{key}/logs/0/segments/0");
    let changes = [
        ("/files".to_owned(), json!({"../outside": file(1)})),
        ("/files".to_owned(), json!({"__cluster_metadata-0/../../quorum-state": file(1)})),
        ("/files".to_owned(), json!({"meta.properties": file(1 << 39)})),
        ("/staged".to_owned(), json!({"../outside": topic["logs"]["0"]["segments"]})),
        (format!("/topics/{key}/partitions"), json!(i32::MAX)),
        (format!("{segment}/indexes"), json!({"blocks": {"size": 1 << 30, "crc32c": 0}})),
    ];
    for (pointer, value) in changes {
        let mut contents = contents.clone();
        *contents.pointer_mut(&pointer).unwrap() = value;
        let result = with_manifest(&base, &contents).archive().contents();
        assert!(
            matches!(&result, Err(Error::Damaged { object, .. }) if object.contains("manifests/")),
            "{pointer}"
        );
    }
}
