//! A minimal D-Bus client that calls methods over a persistent connection. All calls block.
//!
//! A desktop drops a sleep inhibitor when its connection closes, which rules out `busctl`. This client sends only
//! strings and integers, and decodes no results. The format is in the D-Bus Specification, "Message Protocol".

use std::ffi::OsStr;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::user_id;

const SYSTEM_SOCKET: &str = "/var/run/dbus/system_bus_socket";

/// How long an answer may take.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a received message, in bytes.
const MESSAGE_LIMIT: u64 = 64 << 10;

/// The length of the line that accepts authentication: `OK`, a space, 32 digits and CRLF.
const AUTH_REPLY_LEN: usize = 37;

const LITTLE_ENDIAN: u8 = b'l';
const VERSION: u8 = 1;
const NO_AUTO_START: u8 = 2;

// The kinds of messages.
const CALL: u8 = 1;
const RETURN: u8 = 2;
const ERROR: u8 = 3;

// The fields of a header. Each begins with its code and its type signature (length 1, the type's letter, and a zero).
const PATH: [u8; 4] = *b"\x01\x01o\0";
const INTERFACE: [u8; 4] = *b"\x02\x01s\0";
const MEMBER: [u8; 4] = *b"\x03\x01s\0";
const DESTINATION: [u8; 4] = *b"\x06\x01s\0";
const SIGNATURE: [u8; 4] = *b"\x08\x01g\0";

const BUS: BusObject =
    BusObject { service: "org.freedesktop.DBus", path: "/org/freedesktop/DBus", interface: "org.freedesktop.DBus" };

/// The destination of a call.
pub(crate) struct BusObject {
    pub(crate) service: &'static str,
    pub(crate) path: &'static str,
    pub(crate) interface: &'static str,
}

pub(crate) enum Argument {
    Text(&'static str),
    Number(u32),
}

pub(crate) struct BusConnection {
    socket: UnixStream,
    /// The number of the last call.
    serial: u32,
}

impl BusConnection {
    pub(crate) fn to_session() -> io::Result<Self> {
        Self::log_in(open_socket("DBUS_SESSION_BUS_ADDRESS", &runtime_folder().join("bus"))?)
    }

    pub(crate) fn to_system() -> io::Result<Self> {
        Self::log_in(open_socket("DBUS_SYSTEM_BUS_ADDRESS", Path::new(SYSTEM_SOCKET))?)
    }

    fn log_in(mut socket: UnixStream) -> io::Result<Self> {
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.set_write_timeout(Some(REPLY_TIMEOUT))?;
        // The EXTERNAL mechanism takes the decimal user id, with each digit in hexadecimal.
        let user = String::from_iter(user_id().to_string().bytes().map(|digit| format!("{digit:02x}")));
        socket.write_all(format!("\0AUTH EXTERNAL {user}\r\nBEGIN\r\n").as_bytes())?;
        let mut auth_reply = [0; AUTH_REPLY_LEN];
        socket.read_exact(&mut auth_reply)?;
        if !auth_reply.starts_with(b"OK ") {
            return Err(ErrorKind::PermissionDenied.into());
        }
        let mut bus = Self { socket, serial: 0 };
        bus.call(&BUS, "Hello", &[])?;
        Ok(bus)
    }

    /// Returns the encoded name of the connection that owns `service`. Fails if there is none.
    pub(crate) fn owner_of(&mut self, service: &'static str) -> io::Result<Vec<u8>> {
        self.call(&BUS, "GetNameOwner", &[Argument::Text(service)])
    }

    /// Calls a method, and returns its result without decoding it.
    pub(crate) fn call(
        &mut self,
        object: &BusObject,
        method: &'static str,
        arguments: &[Argument],
    ) -> io::Result<Vec<u8>> {
        self.serial += 1;
        let sent = self.socket.write_all(&encode_call(self.serial, object, method, arguments));
        // Close the connection after an error, so that a late reply cannot be taken for the next call's.
        let reply = sent.and_then(|()| self.read_reply()).inspect_err(|_| _ = self.socket.shutdown(Shutdown::Both))?;
        reply.ok_or_else(|| io::Error::other(format!("{} has refused {method}", object.service)))
    }

    /// Reads the next reply, skipping signals. Returns its body, or `None` for an error reply.
    fn read_reply(&mut self) -> io::Result<Option<Vec<u8>>> {
        let asked = Instant::now();
        while asked.elapsed() < REPLY_TIMEOUT {
            // The fixed header: byte order, kind, flags and version; the body's length; the serial; the fields' length.
            let mut start = [[0; 4]; 4];
            self.socket.read_exact(start.as_flattened_mut())?;
            let [[order, kind, ..], body_len, _, fields_len] = start;
            let decode = if order == LITTLE_ENDIAN { u32::from_le_bytes } else { u32::from_be_bytes };
            // The header's fields follow, padded to a multiple of 8 bytes, and then the body.
            let body_at = u64::from(decode(fields_len)).next_multiple_of(8);
            let len = body_at + u64::from(decode(body_len));
            if len > MESSAGE_LIMIT {
                return Err(ErrorKind::InvalidData.into());
            }
            let mut rest = vec![0; len as usize];
            self.socket.read_exact(&mut rest)?;
            if matches!(kind, RETURN | ERROR) {
                return Ok((kind == RETURN).then(|| rest.split_off(body_at as usize)));
            }
        }
        Err(ErrorKind::TimedOut.into())
    }
}

/// Returns the folder with the sockets of this user's sessions. cron does not set the variable.
pub(crate) fn runtime_folder() -> PathBuf {
    std::env::var_os("XDG_RUNTIME_DIR").map_or_else(|| format!("/run/user/{}", user_id()).into(), PathBuf::from)
}

/// Connects to the address in this environment `variable`, or else to the `default` socket.
fn open_socket(variable: &str, default: &Path) -> io::Result<UnixStream> {
    let Ok(addresses) = std::env::var(variable) else { return UnixStream::connect(default) };
    // The variable lists addresses such as `unix:path=/run/bus,guid=…`, separated by `;`.
    let mut keys = addresses.split(';').filter_map(|it| it.strip_prefix("unix:")).flat_map(|keys| keys.split(','));
    let socket = keys.find_map(|key| match key.split_once('=')? {
        ("path", path) => UnixStream::connect(OsStr::from_bytes(&unescaped(path)?)).ok(),
        #[cfg(target_os = "linux")]
        ("abstract", name) => {
            use std::os::linux::net::SocketAddrExt;
            let address = std::os::unix::net::SocketAddr::from_abstract_name(unescaped(name)?);
            UnixStream::connect_addr(&address.ok()?).ok()
        }
        _ => None,
    });
    socket.ok_or_else(|| io::Error::other(format!("nothing answers at {addresses}")))
}

/// Decodes the `%XX` escapes in an address.
fn unescaped(value: &str) -> Option<Vec<u8>> {
    let mut parts = value.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.as_bytes());
    }
    Some(bytes)
}

/// Encodes a method call: the fixed header, the header's fields, and the arguments as the body.
fn encode_call(serial: u32, object: &BusObject, method: &'static str, arguments: &[Argument]) -> Vec<u8> {
    let mut body = Vec::new();
    for argument in arguments {
        argument.append_to(&mut body);
    }
    let mut fields = Vec::new();
    for (field, text) in
        [(PATH, object.path), (INTERFACE, object.interface), (MEMBER, method), (DESTINATION, object.service)]
    {
        fields.extend(field);
        Argument::Text(text).append_to(&mut fields);
        align(&mut fields, 8);
    }
    fields.extend(SIGNATURE);
    fields.push(arguments.len() as u8);
    fields.extend(arguments.iter().map(Argument::type_code));
    fields.push(0);
    let mut message = vec![LITTLE_ENDIAN, CALL, NO_AUTO_START, VERSION];
    message.extend([body.len() as u32, serial, fields.len() as u32].map(u32::to_le_bytes).as_flattened());
    message.extend(fields);
    align(&mut message, 8);
    message.extend(body);
    message
}

impl Argument {
    fn type_code(&self) -> u8 {
        match self {
            Self::Text(_) => b's',
            Self::Number(_) => b'u',
        }
    }

    fn append_to(&self, bytes: &mut Vec<u8>) {
        align(bytes, 4);
        match self {
            Self::Text(text) => bytes.extend([&(text.len() as u32).to_le_bytes(), text.as_bytes(), &[0]].concat()),
            Self::Number(number) => bytes.extend(number.to_le_bytes()),
        }
    }
}

fn align(bytes: &mut Vec<u8>, multiple: usize) {
    bytes.resize(bytes.len().next_multiple_of(multiple), 0);
}
