//! The commands that the gateway answers itself.

use std::time::SystemTime;

use bytes::Bytes;

use super::{info, session::Session};
use crate::gateway::{
    failure::Failure,
    resp::{self, OK, Protocol, put_string, quoted},
    scripts::Scripts,
};

const MAX_NAME_BYTES: usize = 256;

/// A command that is not passed to a server. `None` for any other.
pub(super) fn answer(
    session: &mut Session,
    name: &[u8],
    args: &[Bytes],
) -> Option<Result<Bytes, Failure>> {
    Some(match (name, args) {
        (b"ping", []) => Ok(Bytes::from_static(b"+PONG\r\n")),
        (b"ping" | b"echo", [text]) => Ok(resp::string(text)),
        (b"time", []) => {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            Ok(resp::strings(
                &[now.as_secs(), now.subsec_micros().into()].map(|number| number.to_string()),
            ))
        }
        (b"ping" | b"echo" | b"time", _) => Err(Failure::arity(&quoted(name).to_string())),
        (b"annulus.import", [id]) => {
            session.import = resp::number(id);
            session
                .import
                .map(|_| OK)
                .ok_or_else(Failure::not_an_integer)
        }
        (b"info", sections) => Ok(info::reply(session, sections)),
        // The key reports of `redis-cli` stop at any other error.
        (b"readonly", _) => Err(Failure::refused(
            "ERR This instance has cluster support disabled",
        )),
        (b"client", [word, args @ ..]) => match (&word.to_ascii_lowercase()[..], args) {
            (b"setinfo", [_, _]) => Ok(OK),
            (b"setname", [name]) => set_name(session, name).map(|()| OK),
            (b"getname", []) if session.name.is_empty() => Ok(session.protocol.null()),
            (b"getname", []) => Ok(resp::string(&session.name)),
            (b"id", []) => Ok(resp::integer(session.id)),
            _ => return None,
        },
        (b"script", [word, args @ ..]) => {
            let mut scripts = session.shared.scripts.borrow_mut();
            match (&word.to_ascii_lowercase()[..], args) {
                (b"load", [body]) => Ok(resp::string(scripts.load(body))),
                (b"exists", [_, ..]) => {
                    let has =
                        |digest: &Bytes| resp::integer(u8::from(scripts.get(digest).is_some()));
                    let found = Vec::from_iter(args.iter().flat_map(has));
                    Ok([resp::array(args.len()), found].concat().into())
                }
                (b"flush", [] | [_]) => {
                    *scripts = Scripts::new(scripts.is_strict);
                    Ok(OK)
                }
                _ => return None,
            }
        }
        _ => return None,
    })
}

fn set_name(session: &mut Session, name: &[u8]) -> Result<(), Failure> {
    if name.len() > MAX_NAME_BYTES || !name.iter().all(u8::is_ascii_graphic) {
        return Err(Failure::refused(
            "ERR a client's name has at most 256 ASCII characters, and no spaces",
        ));
    }
    session.name = name.to_vec();
    Ok(())
}

/// The oldest version among the servers so far.
pub(super) fn version(session: &Session) -> String {
    let versions = session.shared.context.versions.borrow();
    let numbers =
        |text: &&String| Vec::from_iter(text.split('.').map(|part| part.parse::<u32>().ok()));
    let oldest = versions
        .iter()
        .map(|(version, _)| version)
        .min_by_key(numbers);
    oldest.map_or("7.0.0", String::as_str).to_owned()
}

pub(super) fn authenticate(session: &mut Session, args: &[Bytes]) -> Result<Bytes, Failure> {
    let (user, password) = match args {
        [password] => (&b"default"[..], password),
        [user, password] => (&user[..], password),
        _ => return Err(Failure::arity("auth")),
    };
    let is_right = match &session.shared.passwords {
        Some(passwords) => passwords.borrow().accepts(password),
        None if args.len() == 2 => true,
        None => {
            return Err(Failure::refused(
                "ERR AUTH <password> called without any password configured for the default user",
            ));
        }
    };
    if !is_right || user != b"default" {
        return Err(Failure::refused(
            "WRONGPASS invalid username-password pair or user is disabled.",
        ));
    }
    session.is_authenticated = true;
    Ok(OK)
}

pub(super) fn hello(session: &mut Session, args: &[Bytes]) -> Result<Bytes, Failure> {
    let protocol = match args.first().map(|version| &version[..]) {
        None => session.protocol,
        Some(b"2") => Protocol::Resp2,
        Some(b"3") => Protocol::Resp3,
        Some(_) => return Err(Failure::refused("NOPROTO unsupported protocol version")),
    };
    let mut options = args.get(1..).unwrap_or_default();
    while let [option, rest @ ..] = options {
        options = match (&option.to_ascii_lowercase()[..], rest) {
            (b"auth", [_, _, more @ ..]) => authenticate(session, &rest[..2]).map(|_| more)?,
            (b"setname", [name, more @ ..]) => set_name(session, name).map(|()| more)?,
            _ => return Err(Failure::syntax()),
        };
    }
    if !session.is_authenticated {
        return Err(Failure::refused(
            "NOAUTH HELLO must be called with the client already authenticated, or with AUTH",
        ));
    }
    session.protocol = protocol;
    let fields = [
        ("server", resp::string("redis")),
        ("version", resp::string(version(session))),
        ("proto", resp::integer(protocol.version())),
        ("id", resp::integer(session.id)),
        ("mode", resp::string("standalone")),
        ("role", resp::string("master")),
        ("modules", resp::array(0).into()),
    ];
    let mut reply = protocol.map(fields.len());
    for (name, value) in fields {
        put_string(&mut reply, name);
        reply.extend_from_slice(&value);
    }
    Ok(reply.into())
}

pub(super) fn select(session: &mut Session, args: &[Bytes]) -> Result<Bytes, Failure> {
    let [number] = args else {
        return Err(Failure::arity("select"));
    };
    let number: u32 = resp::number(number).ok_or_else(Failure::not_an_integer)?;
    let ring = session.shared.databases.get(&number).ok_or_else(|| {
        Failure::Refused(format!(
            "ERR database {number} has no ring; start the gateway with --database {number}=RING"
        ))
    })?;
    session.ring = ring.clone();
    Ok(OK)
}
