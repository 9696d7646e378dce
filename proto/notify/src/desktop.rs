//! Shows a desktop notification, through the first of these programs that is installed: `osascript`, `busctl`,
//! `notify-send` or PowerShell.

use std::io::ErrorKind;
use std::process::Stdio;

use potluck_proto::notification::Notification;
use tokio::process::Command;

const SERVICE: &str = "org.freedesktop.Notifications";
const APPLE_SCRIPT: &str = "on run a\ndisplay notification (item 2 of a) with title (item 1 of a)\nend run";

/// The PowerShell script for a Windows toast. It reads the text from environment variables, so that the text cannot be
/// run as code. It uses PowerShell's own application id, since that is registered.
const TOAST: &str = "$ErrorActionPreference = 'Stop'; \
    $m = [Windows.UI.Notifications.ToastNotificationManager, Windows.UI.Notifications, ContentType = WindowsRuntime]; \
    $x = $m::GetTemplateContent('ToastText02'); $t = @($x.GetElementsByTagName('text')); \
    $t[0].InnerText = $env:POTLUCK_TITLE; $t[1].InnerText = $env:POTLUCK_TEXT; \
    $n = $m::CreateToastNotifier('{1AC14E77-02E7-4E5D-B744-2EB1AE5198B7}\\WindowsPowerShell\\v1.0\\powershell.exe'); \
    $n.Show([Windows.UI.Notifications.ToastNotification]::new($x))";

/// Returns whether the user must confirm that a test notification was shown. macOS reports success even if
/// notifications are blocked.
#[must_use]
pub fn desktop_needs_confirmation() -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|it| it.join("osascript").is_file())
}

pub(crate) async fn show(Notification { title, text, is_good, .. }: &Notification) -> Result<(), String> {
    // The freedesktop specification treats the body as markup, but not the title.
    let body = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    // A notification about a problem stays until it is dismissed (0). Others get the desktop's default time (-1).
    let expiry = if *is_good { "-1" } else { "0" };
    let call = ["--user", "--", "call", SERVICE, "/org/freedesktop/Notifications", SERVICE, "Notify", "susssasa{sv}i"];
    let notify_send_body = body.replace('\\', "\\\\");
    let programs = [
        ("osascript", vec!["-e", APPLE_SCRIPT, "--", title, text]),
        // The arguments are the application, the notification to replace (none), the icon, the title, the body, the
        // numbers of actions and of hints, and the expiry.
        ("busctl", [&call[..], &["Potluck", "0", "drive-harddisk", title, &body, "0", "0", expiry]].concat()),
        ("notify-send", vec!["--app-name=Potluck", "--expire-time", expiry, "--", title, &notify_send_body]),
        ("powershell", vec!["-NoProfile", "-NonInteractive", "-Command", TOAST]),
    ];
    for (program, arguments) in programs {
        let mut command = Command::new(program);
        command.args(arguments).envs([("POTLUCK_TITLE", title), ("POTLUCK_TEXT", text)]);
        match command.stdin(Stdio::null()).kill_on_drop(true).output().await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(format!("{program}: {error}")),
            Ok(done) if done.status.success() => return Ok(()),
            Ok(done) => return Err(format!("no desktop answers ({})", String::from_utf8_lossy(&done.stderr).trim())),
        }
    }
    Err("neither busctl nor notify-send is installed".into())
}
