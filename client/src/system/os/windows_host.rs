//! The process that Windows starts as the service. It runs the node as a child, writes its log, and forwards a stop.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::OnceLock;
use std::time::Duration;

use potluck_sys::os::windows::SERVICE;
use tokio::io::AsyncReadExt;
use tokio::sync::Notify;
use windows_service::service::{
    ServiceControl, ServiceControlAccept, ServiceExitCode, ServiceState, ServiceStatus, ServiceType,
};
use windows_service::service_control_handler::{ServiceControlHandlerResult, register};

use super::windows_logon::LOGS;
use crate::os::Group;
use crate::system::service::RUNS_ELSEWHERE;

/// The seconds that the node gets to stop. Killing it loses no acknowledged data.
const STOP_TIMEOUT_SECS: u64 = 20;

/// The size in bytes at which the log is rotated.
const LOG_LIMIT: u64 = 8 << 20;

/// The node's data directory. It is a static because the service's entry point takes no context.
static DATA: OnceLock<PathBuf> = OnceLock::new();
static STOP: Notify = Notify::const_new();

/// Hands this process to the service manager, which calls `enter`. Returns when the service has stopped.
pub(super) fn run(data: PathBuf) -> windows_service::Result<()> {
    DATA.get_or_init(|| data);
    windows_service::service_dispatcher::start(SERVICE, enter)
}

extern "system" fn enter(_: u32, _: *mut *mut u16) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    if let Err(error) = runtime.and_then(|runtime| runtime.block_on(serve())) {
        log(format!("{error}\n").as_bytes());
        // Windows restarts a service that exits without reporting its status.
        std::process::exit(1);
    }
}

fn handle_control(control: ServiceControl) -> ServiceControlHandlerResult {
    match control {
        ServiceControl::Stop | ServiceControl::Shutdown => STOP.notify_one(),
        ServiceControl::Interrogate => {}
        _ => return ServiceControlHandlerResult::NotImplemented,
    }
    ServiceControlHandlerResult::NoError
}

/// Runs the node until it exits or Windows stops the service, and reports each state to the service manager.
async fn serve() -> io::Result<()> {
    let manager = register(SERVICE, handle_control).map_err(io::Error::other)?;
    let report = |current_state, controls_accepted| {
        let status = ServiceStatus {
            service_type: ServiceType::OWN_PROCESS,
            current_state,
            controls_accepted,
            exit_code: ServiceExitCode::NO_ERROR,
            checkpoint: 0,
            wait_hint: Duration::from_secs(STOP_TIMEOUT_SECS + 5),
            process_id: None,
        };
        manager.set_service_status(status).map_err(io::Error::other)
    };
    let mut node = Group::start(&std::env::current_exe()?, |command| {
        command.args(["node", "run", "--data"]).arg(DATA.wait()).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    })?;
    let mut pipe = node.leader.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let mut text = vec![0; 16 << 10];
    let mut log_task = tokio::spawn(async move {
        while let Ok(len @ 1..) = pipe.read(&mut text).await {
            log(&text[..len]);
        }
    });
    report(ServiceState::Running, ServiceControlAccept::STOP | ServiceControlAccept::SHUTDOWN)?;
    tokio::select! {
        // The log task ends when the node closes its standard error, that is, when it exits.
        _ = &mut log_task => match node.leader.wait().await? {
            // `RUNS_ELSEWHERE` means that this node is already running, so Windows must not restart the service.
            status if status.success() || status.code() == Some(RUNS_ELSEWHERE.into()) => {}
            status => return Err(io::Error::other(format!("the node has ended with {status}"))),
        },
        () = STOP.notified() => {
            report(ServiceState::StopPending, ServiceControlAccept::empty())?;
            // Repeat the request, because the node handles it only once it has started.
            for _ in 0..STOP_TIMEOUT_SECS {
                node.ask_to_stop();
                if tokio::time::timeout(Duration::from_secs(1), &mut log_task).await.is_ok() {
                    break;
                }
            }
            node.kill();
            node.leader.wait().await?;
        }
    }
    report(ServiceState::Stopped, ServiceControlAccept::empty())
}

/// Appends to the log. Errors are ignored, because a full disk must not stop the node.
fn log(text: &[u8]) {
    let [new, old] = LOGS.map(|name| DATA.wait().join(name));
    if new.metadata().is_ok_and(|log| log.len() > LOG_LIMIT) {
        let _ = fs::rename(&new, old);
    }
    let _ = File::options().create(true).append(true).open(new).and_then(|mut log| log.write_all(text));
}
