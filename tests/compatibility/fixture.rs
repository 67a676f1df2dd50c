//! Unpacks recorded fixtures and starts processes on them. `README.md` describes the fixtures.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use annulus_client::Client;
use annulus_kv::KvClient;
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, STARTUP_TIMEOUT},
    command::{self, CommandOutput},
    ports,
    process::Process,
    wait::until,
};
use flate2::read::GzDecoder;
use serde_json::{Map, Value, json};
use tempfile::TempDir;

/// Returns the path of a recorded file, such as `format-1/cluster.json`. Tests must not write to it.
pub fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("compatibility/fixtures")
        .join(file)
}

/// Unpacks `NAME.tar.gz` into a temporary directory.
pub fn unpack(name: &str) -> TempDir {
    let dir = TempDir::new().expect("create a temporary directory");
    File::open(path(&format!("{name}.tar.gz")))
        .and_then(|file| tar::Archive::new(GzDecoder::new(file)).unpack(dir.path()))
        .unwrap_or_else(|error| panic!("cannot unpack {name}.tar.gz: {error}"));
    dir
}

/// Reads `NAME.json`, the values that the release binary reported.
pub fn expected(name: &str) -> Value {
    let bytes = fs::read(path(&format!("{name}.json")))
        .unwrap_or_else(|error| panic!("cannot read {name}.json: {error}"));
    serde_json::from_slice(&bytes).unwrap_or_else(|error| panic!("{name}.json: {error}"))
}

/// Returns a JSON object. Panics if it is empty, because a loop over it would check nothing.
pub fn object(value: &Value) -> &Map<String, Value> {
    let object = value.as_object().filter(|object| !object.is_empty());
    object.unwrap_or_else(|| panic!("expected a nonempty object, found {value}"))
}

/// Returns a JSON string.
pub fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("expected a string, found {value}"))
}

/// An unpacked fixture and the processes of the binary under test that run on it.
pub struct Fixture {
    /// The values that the release binary reported.
    pub expected: Value,
    /// The address of the only server.
    pub endpoints: Vec<String>,
    /// The server, on directory `s1`.
    pub server: Process,
    /// The data nodes started so far.
    pub nodes: Vec<Process>,
    /// Its release collected no tombstones, so they may be past their grace period once the level is raised.
    has_aged_tombstones: bool,
    /// The unpacked files and the process logs. Declared last so that it outlives the processes.
    pub dir: TempDir,
}

impl Fixture {
    /// Unpacks a fixture and prepares its server on a free port without starting it.
    pub fn open(name: &str) -> Self {
        let dir = unpack(name);
        let endpoint = ports::free_endpoint();
        let args = ["serve", "--id", "1", "--listen", &endpoint];
        let server = process(dir.path(), "s1", &args);
        Self {
            expected: expected(name),
            endpoints: vec![endpoint],
            server,
            nodes: Vec::new(),
            has_aged_tombstones: name.starts_with("format-1/"),
            dir,
        }
    }

    /// Unpacks a fixture, starts its server and waits until it serves reads as the leader.
    pub async fn start(name: &str) -> Self {
        let mut fixture = Self::open(name);
        fixture.server.start();
        fixture.query(&["ring", "list"]).await;
        fixture
    }

    /// Returns the ring of a fixture that has data nodes.
    pub fn ring(&self) -> &str {
        text(&self.expected["ring"])
    }

    /// Returns the names of the recorded data nodes.
    pub fn node_names(&self) -> Vec<String> {
        object(&self.expected["nodes"]).keys().cloned().collect()
    }

    /// Prepares a recorded node on a free port without starting it. `store` is `kv`, `redis` or
    /// `sidecar`.
    pub fn node(&self, store: &str, name: &str) -> Process {
        let settings = &self.expected["nodes"][name];
        let program: &[&str] = match store {
            "sidecar" => &["agent"],
            _ => &[store, "serve"],
        };
        let mut node = process(self.dir.path(), name, program);
        node.set_option("--ring", self.ring());
        node.set_option("--node", name);
        node.set_option("--zone", text(&settings["zone"]));
        node.set_option("--weight", &settings["weight"].to_string());
        node.set_option("--listen", &ports::free_endpoint());
        node.set_option("--endpoints", &self.endpoints.join(","));
        node
    }

    /// Starts a node and keeps it running until the fixture is dropped.
    pub fn start_node(&mut self, mut node: Process) {
        node.start();
        self.nodes.push(node);
    }

    /// Starts every recorded node as a `kv` node.
    pub fn start_kv_nodes(&mut self) {
        for name in self.node_names() {
            self.start_node(self.node("kv", &name));
        }
    }

    /// Runs a command against the fixture's server.
    pub async fn annulus(&self, args: &[&str]) -> CommandOutput {
        command::run(Path::new(crate::BINARY), &self.endpoints, args).await
    }

    /// Retries a read-only command until it succeeds and returns its JSON output.
    pub async fn query(&self, args: &[&str]) -> Value {
        let mut args = args.to_vec();
        args.extend(["-o", "json"]);
        until(STARTUP_TIMEOUT, args.join(" "), || async {
            let ran = self.annulus(&args).await;
            if ran.code == 0 {
                Ok(ran.json())
            } else {
                Err(ran.stderr)
            }
        })
        .await
    }

    /// Returns the output of `ring show`.
    pub async fn show(&self) -> Value {
        self.query(&["ring", "show", self.ring()]).await
    }

    /// Returns a new client that has received its first snapshot.
    pub async fn client(&self) -> Client {
        let builder = Client::builder(self.ring()).endpoints(&self.endpoints);
        let client = builder.connect_lazy().expect("valid client settings");
        client
            .ready(STARTUP_TIMEOUT)
            .await
            .expect("receive a snapshot");
        client
    }

    /// Waits until every node has connected and adopted the current epoch.
    pub async fn wait_for_nodes(&self) {
        until(
            STARTUP_TIMEOUT,
            "every node to adopt the current epoch",
            || async {
                let show = self.show().await;
                let nodes = show["nodes"].as_array().expect("a list of nodes");
                let lagging = nodes
                    .iter()
                    .find(|node| node["linked"] != true || node["adopted_epoch"] != show["epoch"]);
                lagging.map_or(Ok(()), |node| Err(node.to_string()))
            },
        )
        .await;
    }

    /// Waits until a membership change is done.
    pub async fn wait_for_change(&self, id: &str) {
        until(CHANGE_TIMEOUT, format!("change {id} to finish"), || async {
            let show = self.show().await;
            let changes = show["changes"].as_array().expect("a list of changes");
            let done = changes
                .iter()
                .any(|change| change["id"] == id && change["state"] == "done");
            if done { Ok(()) } else { Err(show.to_string()) }
        })
        .await;
    }

    /// Checks the value and version of every key, including tombstones. Retries only failed reads.
    pub async fn assert_kv_keys(&self) {
        self.assert_kv_keys_through(&KvClient::new(self.client().await))
            .await;
    }

    /// As [`Self::assert_kv_keys`], with the given client.
    pub async fn assert_kv_keys_through(&self, kv: &KvClient) {
        for (key_hex, recorded) in object(&self.expected["keys"]) {
            let key = hex::decode(key_hex).expect("a hexadecimal key");
            let found = until(
                STARTUP_TIMEOUT,
                format!("a read of key {key_hex}"),
                || async { kv.get(&key).await.map_err(|error| error.to_string()) },
            )
            .await;
            let is_collected = found.value.is_none() && found.version.is_none();
            if is_collected && self.has_aged_tombstones && recorded["value_hex"].is_null() {
                continue;
            }
            let found = json!({
                "value_hex": found.value.as_ref().map(hex::encode),
                "version": found.version.map(|version| version.to_string()),
            });
            assert_eq!(&found, recorded, "key {key_hex}");
        }
    }

    /// Unpacks `NAME.export.gz`, checks that `kv verify` reports what the release did, and returns the file's path.
    pub async fn verified_export(&self, name: &str) -> String {
        let file = self.dir.path().join("export.kv").display().to_string();
        let packed = File::open(path(&format!("{name}.export.gz"))).unwrap();
        let mut unpacked = File::create(&file).unwrap();
        io::copy(&mut GzDecoder::new(packed), &mut unpacked).unwrap();
        let contents = self.query(&["kv", "verify", &file]).await;
        for (field, recorded) in object(&self.expected["export"]) {
            if field != "file" {
                assert_eq!(&contents[field], recorded, "{field}");
            }
        }
        file
    }

    /// Checks every recorded epoch's checksum. The server may have published later epochs.
    pub async fn assert_checksums(&self) {
        for (ring, recorded) in object(&self.expected["epochs"]) {
            let output = self.query(&["ring", "epochs", ring.as_str()]).await;
            let rows = output["epochs"].as_array().expect("a list of epochs");
            let mut recorded: Vec<_> = object(recorded).iter().collect();
            // Checksums are chained, so the lowest mismatching epoch shows the cause.
            recorded.sort_by_key(|(epoch, _)| epoch.parse::<u64>().ok());
            for (epoch, checksum) in recorded {
                let row = rows.iter().find(|row| row["epoch"] == epoch.as_str());
                let found = row.map(|row| &row["checksum"]);
                assert_eq!(found, Some(checksum), "ring {ring}, epoch {epoch}");
            }
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for process in self.nodes.iter().chain([&self.server]) {
                eprint!("{}", process.tail());
            }
        }
    }
}

fn process(dir: &Path, name: &str, args: &[&str]) -> Process {
    let args = args.iter().map(|&arg| arg.to_owned()).collect();
    let mut process = Process::new(name, Path::new(crate::BINARY), dir, args);
    process.set_option("--data-dir", &dir.join(name).display().to_string());
    process
}
