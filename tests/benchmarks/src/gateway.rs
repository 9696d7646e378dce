//! The gateway beside MinIO and SeaweedFS, through rclone and restic. All three sync, and store two bytes for a byte.
//!
//! `tests/bench` installs the other programs, and gives the run a network of its own, so the ports are free.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use potluck_node::config::Settings;
use potluck_proto::stripe::Scheme;
use potluck_tests::process::{Client, ProcessCluster, RunningProcess, quick};

use super::load::{PATIENCE, SCHEME, bounded, cluster_with, make, make_folders, make_small, plain};
use super::{Effort, Figure, Goal};

const POTLUCK: u16 = 4853;
const MINIO: u16 = 9000;
const SEAWEED: u16 = 8333;

/// Each case, with its goals as multiples of MinIO's speed and of SeaweedFS's.
const CASES: [(&str, f64, Option<f64>); 4] = [
    ("put a large file", 1.3, None),
    ("get it", 1.0, Some(1.0)),
    ("put small files", 3.0, None),
    ("get them", 1.5, None),
];

struct Bench {
    cluster: ProcessCluster,
    folder: PathBuf,
    id: String,
    secret: String,
}

impl Bench {
    /// Starts a line of the shell. All servers and clients have the same key.
    fn start(&self, line: &str) -> Result<RunningProcess> {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {line}")]).current_dir(&self.folder).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default()).env("HOME", &self.folder);
        command.envs(["AWS_ACCESS_KEY_ID", "RCLONE_S3_ACCESS_KEY_ID", "MINIO_ROOT_USER"].map(|name| (name, &self.id)));
        let secrets =
            ["AWS_SECRET_ACCESS_KEY", "RCLONE_S3_SECRET_ACCESS_KEY", "MINIO_ROOT_PASSWORD", "RESTIC_PASSWORD"];
        command.envs(secrets.map(|name| (name, &self.secret)));
        RunningProcess::capture(command)
    }

    fn seconds(&self, line: &str) -> Result<f64> {
        self.start("sync")?.wait(PATIENCE)?;
        Ok(self.start(line)?.wait(PATIENCE)?.ok()?.time.as_secs_f64())
    }

    fn rclone(&self, port: u16, words: &str) -> Result<f64> {
        self.seconds(&format!("rclone --s3-provider Minio --s3-endpoint http://127.0.0.1:{port} {words}"))
    }

    fn until_ready(&self, port: u16) -> Result<()> {
        let takes =
            |_: &ProcessCluster| self.rclone(port, "touch --retries 1 --low-level-retries 1 :s3:box/x").map(|_| true);
        self.cluster.until("the server stores", Duration::from_secs(120), takes).map(drop)
    }

    /// The seconds of the [`CASES`].
    fn measure(&self, port: u16) -> Result<Vec<f64>> {
        self.until_ready(port)?;
        let mut times = Vec::new();
        for folder in ["large", "small"] {
            times.push(self.rclone(port, &format!("copy --transfers 32 {folder} :s3:box/{folder}"))?);
            times.push(self.rclone(port, &format!("copy --transfers 32 :s3:box/{folder} back"))?);
            self.seconds(&format!("diff -r {folder} back"))?;
            std::fs::remove_dir_all(self.folder.join("back"))?;
        }
        Ok(times)
    }

    fn minio(&self, scheme: Scheme) -> Result<Vec<f64>> {
        let _server = self.start(&format!(
            "env MINIO_CI_CD=on MINIO_UPDATE=off MINIO_BROWSER=off MINIO_STORAGE_CLASS_STANDARD=EC:{} \
             minio server --quiet --address 127.0.0.1:{MINIO} minio/{{1...{}}}",
            scheme.m(),
            scheme.n()
        ))?;
        self.measure(MINIO)
    }

    fn seaweed(&self) -> Result<Vec<f64>> {
        self.seconds("mkdir weed1 weed2")?;
        let _servers = [
            "server -dir weed1 -s3 -master.defaultReplication 001 -master.telemetry=false -volume.max 64",
            "volume -dir weed2 -port 8081 -mserver 127.0.0.1:9333 -max 64",
        ]
        .map(|words| self.start(&format!("weed {words} -ip 127.0.0.1 -ip.bind 127.0.0.1")));
        self.until_ready(SEAWEED)?;
        let sync = "weed shell -master 127.0.0.1:9333 <<END\nfs.configure -locationPrefix /buckets/ -fsync -apply\nEND";
        ensure!(self.start(sync)?.wait(PATIENCE)?.ok()?.out.contains("\"fsync\""), "SeaweedFS does not sync");
        self.measure(SEAWEED)
    }

    fn restic(&self, repository: &str) -> Result<f64> {
        self.seconds(&format!("restic -r {repository} init"))?;
        self.seconds(&format!("restic -r {repository} backup -q many"))
    }

    /// Milliseconds for the first page of a bucket with 100 copies of a folder. No cache has its tree yet.
    fn first_page(&self, client: &Client, folder: &Path) -> Result<f64> {
        client.run(["put", "-r", &folder.to_string_lossy(), "wide/0"])?.ok()?;
        for copy in 1..100 {
            client.run(["cp", "-r", "wide/0", &format!("wide/{copy}")])?.ok()?;
        }
        let asked = self.start(&format!(
            "curl -sf -o page -w %{{time_total}} -u {}:{} --aws-sigv4 aws:amz:us-east-1:s3 \
             -H x-amz-content-sha256:UNSIGNED-PAYLOAD http://127.0.0.1:{POTLUCK}/wide?list-type=2",
            self.id, self.secret
        ))?;
        let seconds: f64 = asked.wait(PATIENCE)?.ok()?.out.parse()?;
        ensure!(std::fs::read_to_string(self.folder.join("page"))?.matches("<Key>").count() == 1000, "a short page");
        Ok(seconds * 1e3)
    }
}

pub(super) fn run(effort: Effort) -> Result<Vec<Figure>> {
    let twice = Scheme::new(2, 2)?;
    let count = if effort == Effort::Quick { 1000 } else { 10_000 };
    let scheme = *SCHEME.get_or_init(|| twice);
    let (cluster, client) = cluster_with(scheme.n(), Settings { survey_interval: None, ..quick() })?;
    let key: serde_json::Value =
        serde_json::from_str(&client.run(["serve", "key", "add", "bench", "--json"])?.ok()?.out)?;
    let [id, secret] = ["id", "secret"].map(|name| key[name].as_str().map(String::from).context("no key"));
    let bench = Bench { folder: cluster.path(""), cluster, id: id?, secret: secret? };
    let at = |name: &str| bench.folder.join(name);
    let large = effort.bytes(1 << 30, 256 << 20);
    bench.seconds("mkdir large crowd")?;
    make(&at("large/file"), large)?;
    let small = make_small(&at("small"), count)?;

    let mut gateway = client.start(["serve", "s3", "restic"])?;
    let own = bench.measure(POTLUCK)?;
    let minio = bench.minio(scheme)?;
    let seaweed = bench.seaweed()?;
    let mut figures = Vec::new();
    for (row, (case, of_minio, of_seaweed)) in CASES.into_iter().enumerate() {
        let speed = |times: &[f64]| [large, small][row / 2] as f64 / 1e6 / times[row];
        for (peer, times, goal) in [("MinIO", &minio, Some(of_minio)), ("SeaweedFS", &seaweed, of_seaweed)] {
            figures.push(Figure {
                floor: Some(speed(times)),
                goal: goal.map(Goal::AtLeast),
                ..plain(&format!("{case}, beside {peer}"), speed(&own), "MB/s")
            });
        }
    }

    make_small(&at("many"), 10 * count)?;
    let local = bench.restic("./local")?;
    let through = bench.restic(&format!("rest:http://{}:{}@127.0.0.1:4851/repository", bench.id, bench.secret))?;
    let case = format!("restic, {} files, beside a local folder", 10 * count);
    figures.push(Figure { floor: Some(local), goal: Some(Goal::AtMost(1.5)), ..plain(&case, through, "s") });

    (0..64).try_for_each(|number| make(&at(&format!("crowd/{number}")), large / 32).map(drop))?;
    bench.rclone(POTLUCK, "copy --transfers 64 crowd :s3:box/crowd")?;
    figures.push(bounded("peak memory, after 64 uploads at once", gateway.used().peak as f64 / 1e6, "MB", 512.0));

    make_folders(&at("tiny"), count)?;
    figures.push(bounded(
        &format!("first page of {} keys", 100 * count),
        bench.first_page(&client, &at("tiny"))?,
        "ms",
        50.0,
    ));
    Ok(figures)
}
