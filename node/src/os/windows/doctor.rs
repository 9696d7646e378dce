//! The Windows checks of `potluck doctor`. They verify what `potluck join` has set up: the keys' access lists, the
//! firewall rule and the service.
//!
//! Wine imitates none of them well, so only this check on a real machine shows that they work.

use std::path::{Path, PathBuf};

use potluck_sys::os::windows::{SERVICE, access};
use windows_service::service::{ServiceAccess, ServiceStartType, ServiceState};
use windows_service::service_manager::{ServiceManager, ServiceManagerAccess};
use winreg::types::FromRegValue;

use crate::os::DoctorCheck;

/// The registry key of the firewall's rules. `netsh` prints them only in the user's language.
const RULES: &str = r"SYSTEM\CurrentControlSet\Services\SharedAccess\Parameters\FirewallPolicy\FirewallRules";

const VERSION: &str = r"SOFTWARE\Microsoft\Windows NT\CurrentVersion";
const CODE_POLICY: &str = r"SYSTEM\CurrentControlSet\Control\CI\Policy";

/// Runs the checks of `potluck doctor` that are specific to Windows.
pub fn examine(data: &Path) -> Vec<DoctorCheck> {
    let rules = rules().map_err(|why| format!("The firewall's rules cannot be read: {why}"));
    let firewall = rules.and_then(|rules| check_firewall_rules(rules.into_iter()));
    vec![("keys", keys(data)), ("firewall", firewall), ("service", service()), ("app-control", app_control())]
}

/// The system's build.
pub fn release() -> Option<String> {
    winreg::HKLM.open_subkey(VERSION).ok()?.get_value("CurrentBuild").ok()
}

/// Checks Smart App Control, which evaluates a machine for some weeks and may then enable itself.
fn app_control() -> Result<String, String> {
    match winreg::HKLM.open_subkey(CODE_POLICY).and_then(|key| key.get_value("VerifiedAndReputablePolicyState")) {
        Ok(1_u32) => Err("Smart App Control is on, and may stop this unsigned program at any start.".into()),
        Ok(2) => Err("Smart App Control is on trial. If it switches itself on, this program may not start.".into()),
        _ => Ok("Smart App Control is off.".into()),
    }
}

/// Checks that the access lists of the device, cluster and node keys admit no group of other users.
fn keys(data: &Path) -> Result<String, String> {
    let folder = |name| std::env::var_os(name).map(PathBuf::from);
    let home = folder("POTLUCK_HOME").or_else(|| Some(folder("LOCALAPPDATA")?.join("potluck")));
    let vaults = home.iter().flat_map(std::fs::read_dir).flatten().flatten();
    let keys = vaults.map(|vault| vault.path().join("device.key")).chain([data.join("cluster.key")]);
    for key in keys.filter(|key| key.exists()).chain([data.join("node.key")]) {
        let shown = key.display();
        if access::is_open_to_others(&key).map_err(|why| format!("The access list of {shown} cannot be read: {why}"))? {
            return Err(format!(
                "Other users can read {shown}. Remove them under Properties, Security; that needs NTFS."
            ));
        }
    }
    Ok("The keys' access lists admit no group of other users.".into())
}

/// Reads the firewall's rules from the registry. Each is a list of fields, such as `|Action=Allow|Active=TRUE|`.
fn rules() -> std::io::Result<Vec<String>> {
    let key = winreg::HKLM.open_subkey(RULES)?;
    Ok(key.enum_values().flatten().flat_map(|(_, rule)| String::from_reg_value(&rule)).collect())
}

/// Checks that an active inbound rule allows the node's program, and that none blocks it.
fn check_firewall_rules(rules: impl Iterator<Item = String>) -> Result<String, String> {
    let rules = Vec::from_iter(rules.map(|rule| rule.to_lowercase()));
    // Protocol 6 is TCP, which the node's traffic does not use.
    let applies =
        |rule: &&String| rule.contains("|active=true|") && rule.contains("|dir=in|") && !rule.contains("|protocol=6|");
    let find_rule = |action, field: String| {
        rules.iter().filter(applies).find(|rule| rule.contains(action) && rule.contains(&field))
    };
    let allow_rule = find_rule("|action=allow|", format!("|name={SERVICE}|"));
    let program = allow_rule.and_then(|rule| rule.split('|').find(|field| field.starts_with("app=")));
    let program = program.ok_or("The firewall has no rule for the node's service: 'potluck join' adds it.")?;
    match find_rule("|action=block|", format!("|{program}|")) {
        Some(_) => Err("A rule of the firewall blocks the node. Run wf.msc, and delete it under Inbound Rules.".into()),
        None => Ok("The firewall has the node's rule.".into()),
    }
}

/// Checks that the node's service runs, has its own account, and starts with the machine.
fn service() -> Result<String, String> {
    let ask = || {
        let manager = ServiceManager::local_computer(None::<&str>, ServiceManagerAccess::CONNECT)?;
        let service = manager.open_service(SERVICE, ServiceAccess::QUERY_STATUS | ServiceAccess::QUERY_CONFIG)?;
        let config = service.query_config()?;
        let has_own_account =
            config.account_name.is_some_and(|it| it.eq_ignore_ascii_case(format!(r"NT SERVICE\{SERVICE}")));
        windows_service::Result::Ok((service.query_status()?.current_state, config.start_type, has_own_account))
    };
    match ask() {
        Ok((ServiceState::Running, _, false)) => {
            Err("The service lacks its own account, and may read your keys.".into())
        }
        Ok((ServiceState::Running, ServiceStartType::AutoStart, _)) => {
            Ok("The service runs, and starts with the machine.".into())
        }
        Ok((ServiceState::Running, ..)) => {
            Err("The service does not start with the machine: run 'potluck join'.".into())
        }
        Ok(_) => Err("The service does not run: 'potluck join' starts it.".into()),
        Err(_) => Err("No service was found, so no node starts with the machine.".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_active_rule_counts_and_a_block_beats_it() {
        let own = r"v2.30|Action=Allow|Active=TRUE|Dir=In|Protocol=17|App=C:\P\potluck.exe|Name=potluck-node|";
        let block = r"v2.10|Action=Block|Active=TRUE|Dir=In|Protocol=17|App=C:\p\potluck.exe|Name=potluck|";
        let passes = |rules: &[&str]| check_firewall_rules(rules.iter().map(ToString::to_string)).is_ok();
        assert!(
            passes(&[own]) && passes(&[own, &block.replace("=17", "=6")]) && passes(&[own, &block.replace("C:", "D:")])
        );
        assert!(!passes(&[]) && !passes(&[&own.replace("TRUE", "FALSE")]) && !passes(&[own, block]));
    }
}
