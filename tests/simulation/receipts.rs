//! The receipts of releases on a simulated server.

use redlock::wire::receipt::{DELETE, READ, WRAPPER};

use super::master::{Did, Master, number};
use super::resp::{Protocol, Request, integer};

/// What a request does to a lock: the request without its receipt, or `None` if it is only about a receipt.
pub fn without_receipt(request: &Request) -> Option<Request> {
    let is_about_receipt = request.get(1).is_some_and(|text| text == READ.as_bytes() || text == DELETE.as_bytes());
    (!is_about_receipt).then(|| wrapped_release(request).unwrap_or_else(|| request.clone()))
}

fn wrapped_release(request: &Request) -> Option<Request> {
    let [eval, text, words @ .., _, _] = &request[..] else { return None };
    let script = text.strip_prefix(WRAPPER[0].as_bytes())?.strip_suffix(WRAPPER[1].as_bytes())?;
    Some([&[eval.clone(), script.to_vec()], words].concat())
}

impl Master {
    /// Runs a request if it writes, reads or deletes a receipt.
    pub fn execute_receipt(&mut self, request: &Request, protocol: &mut Protocol) -> Option<(Vec<u8>, Did)> {
        match &request[..] {
            [_, text, _, _, name] if text == READ.as_bytes() => {
                Some((integer(self.value(name).is_some().into()), Did::Other))
            }
            [_, text, _, _, name] if text == DELETE.as_bytes() => {
                self.delete_key(name);
                Some((protocol.nil(), Did::Other))
            }
            [.., name, ttl_ms] => {
                let (reply, did) = self.execute(&wrapped_release(request)?, protocol);
                if reply == integer(1) {
                    self.store(name, b"1", number(ttl_ms));
                }
                Some((reply, did))
            }
            _ => None,
        }
    }
}
