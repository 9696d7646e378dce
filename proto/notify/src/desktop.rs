//! Shows a notice on the desktop, through the first of the system's own programs that is installed.

use std::io::ErrorKind;
use std::process::Stdio;

use potluck_proto::notice::Notice;
use tokio::process::Command;

const SERVICE: &str = "org.freedesktop.Notifications";
const APPLE_SCRIPT: &str = "on run a\ndisplay notification (item 2 of a) with title (item 1 of a)\nend run";

/// It takes the words from its environment, so that they stay text. The name is PowerShell's own, which is registered.
const TOAST: &str = "$ErrorActionPreference = 'Stop'; \
    $m = [Windows.UI.Notifications.ToastNotificationManager, Windows.UI.Notifications, ContentType = WindowsRuntime]; \
    $x = $m::GetTemplateContent('ToastText02'); $t = @($x.GetElementsByTagName('text')); \
    $t[0].InnerText = $env:POTLUCK_TITLE; $t[1].InnerText = $env:POTLUCK_TEXT; \
    $n = $m::CreateToastNotifier('{1AC14E77-02E7-4E5D-B744-2EB1AE5198B7}\\WindowsPowerShell\\v1.0\\powershell.exe'); \
    $n.Show([Windows.UI.Notifications.ToastNotification]::new($x))";

/// Whether only a person can tell that a notice was shown. macOS reports success also when it is not allowed.
#[must_use]
pub fn desktop_needs_witness() -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|it| it.join("osascript").is_file())
}

pub(crate) async fn show(Notice { title, text, is_good, .. }: &Notice) -> Result<(), String> {
    // A body is markup, and a title is not.
    let body = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    // Bad news stays until it is closed.
    let expiry = if *is_good { "-1" } else { "0" };
    let call = ["--user", "--", "call", SERVICE, "/org/freedesktop/Notifications", SERVICE, "Notify", "susssasa{sv}i"];
    let unescapable = body.replace('\\', "\\\\");
    let ways = [
        ("osascript", vec!["-e", APPLE_SCRIPT, "--", title, text]),
        ("busctl", [&call[..], &["Potluck", "0", "drive-harddisk", title, &body, "0", "0", expiry]].concat()),
        ("notify-send", vec!["--app-name=Potluck", "--expire-time", expiry, "--", title, &unescapable]),
        ("powershell", vec!["-NoProfile", "-NonInteractive", "-Command", TOAST]),
    ];
    for (program, words) in ways {
        let mut command = Command::new(program);
        command.args(words).envs([("POTLUCK_TITLE", title), ("POTLUCK_TEXT", text)]);
        match command.stdin(Stdio::null()).kill_on_drop(true).output().await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(format!("{program}: {error}")),
            Ok(done) if done.status.success() => return Ok(()),
            Ok(done) => return Err(format!("no desktop answers ({})", String::from_utf8_lossy(&done.stderr).trim())),
        }
    }
    Err("neither busctl nor notify-send is installed".into())
}
