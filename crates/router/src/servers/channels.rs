//! The channel subscriptions of one shared connection, and a handover protocol that neither loses nor duplicates
//! notifications. No I/O.
//!
//! All sessions of a database read the same notification queue, in commit order. To move a client's channels between
//! two connections, a *token* is sent on a channel that both listen on. The first connection delivers the notifications
//! before the token, and the second delivers those after it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Marks a position in the notification queue.
pub(crate) type Token = u64;

/// A registered client.
#[derive(Debug, Default)]
struct Member {
    /// The client's channels; those that wait for a token are not delivered yet.
    channels: BTreeMap<String, Option<Token>>,
    /// The token at which delivery to the client ends.
    until: Option<Token>,
}

/// The effect of receiving a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenEffect<K> {
    /// From this position on, the client receives the notifications of its channels.
    Begins(K),
    /// The client has received all notifications before the token, and is no longer a member.
    Ended(K),
}

/// The members of one shared connection, and the channels that the connection must listen on for them.
#[derive(Debug)]
pub(crate) struct Registry<K> {
    members: HashMap<K, Member>,
    /// The subscribers of each channel.
    by_channel: HashMap<String, BTreeSet<K>>,
    /// The channels that the connection listens on.
    listened: BTreeSet<String>,
}

impl<K> Default for Registry<K> {
    fn default() -> Self {
        Self { members: HashMap::new(), by_channel: HashMap::new(), listened: BTreeSet::new() }
    }
}

impl<K: Copy + Ord + std::hash::Hash> Registry<K> {
    /// Adds channels for a client, which are delivered from the token on. Its existing channels are unchanged.
    pub(crate) fn join(&mut self, member: K, channels: &BTreeSet<String>, from: Token) {
        let joined = self.members.entry(member).or_default();
        for channel in channels {
            joined.channels.entry(channel.clone()).or_insert(Some(from));
            self.by_channel.entry(channel.clone()).or_default().insert(member);
        }
    }

    /// Removes a client, or only the channels that it joined with this token.
    pub(crate) fn leave(&mut self, member: K, from: Option<Token>) {
        let Some(leaving) = self.members.get_mut(&member) else { return };
        let goes = |since: &Option<Token>| from.is_none_or(|from| *since == Some(from));
        let gone: Vec<String> = leaving
            .channels
            .iter()
            .filter(|(_, since)| goes(since))
            .map(|(channel, _)| channel.clone())
            .collect();
        for channel in gone {
            leaving.channels.remove(&channel);
            if let Some(members) = self.by_channel.get_mut(&channel) {
                members.remove(&member);
                if members.is_empty() {
                    self.by_channel.remove(&channel);
                }
            }
        }
        if leaving.channels.is_empty() {
            self.members.remove(&member);
        }
    }

    /// Ends delivery to a client at this token; `None` cancels a scheduled end.
    pub(crate) fn end_at(&mut self, member: K, until: Option<Token>) {
        if let Some(member) = self.members.get_mut(&member) {
            member.until = until;
        }
    }

    /// Records that the connection has read a token, and returns the token's effect.
    pub(crate) fn token(&mut self, token: Token) -> Option<TokenEffect<K>> {
        let ends = |member: &Member| member.until == Some(token);
        if let Some(ended) = self.members.iter().find(|(_, member)| ends(member)) {
            let key = *ended.0;
            self.leave(key, None);
            return Some(TokenEffect::Ended(key));
        }
        let mut begun = None;
        for (key, member) in &mut self.members {
            for since in member.channels.values_mut().filter(|since| **since == Some(token)) {
                *since = None;
                begun = Some(*key);
            }
        }
        begun.map(TokenEffect::Begins)
    }

    /// The clients that currently receive this channel.
    pub(crate) fn heard<'a>(&'a self, channel: &'a str) -> impl Iterator<Item = K> + 'a {
        let listening = self.by_channel.get(channel).into_iter().flatten().copied();
        listening.filter(move |key| self.delivers(*key, channel))
    }

    /// Whether a client currently receives this channel.
    pub(crate) fn delivers(&self, member: K, channel: &str) -> bool {
        let member = self.members.get(&member);
        member.and_then(|member| member.channels.get(channel)).is_some_and(Option::is_none)
    }

    /// The channels that the connection must LISTEN on, and those that it may UNLISTEN, limited to `max`.
    pub(crate) fn difference(&self, max: usize) -> (Vec<String>, Vec<String>) {
        let begins = self.by_channel.keys().filter(|channel| !self.listened.contains(*channel));
        let ends = self.listened.iter().filter(|channel| !self.by_channel.contains_key(*channel));
        (begins.take(max).cloned().collect(), ends.take(max).cloned().collect())
    }

    /// Records that the connection has applied this difference.
    pub(crate) fn listens(&mut self, (begun, ended): (Vec<String>, Vec<String>)) {
        self.listened.extend(begun);
        for channel in ended {
            self.listened.remove(&channel);
        }
    }

    /// The number of channels, including those without subscribers.
    pub(crate) fn channels(&self) -> usize {
        let left = self.listened.iter().filter(|channel| !self.by_channel.contains_key(*channel));
        self.by_channel.len() + left.count()
    }

    /// A client's channels.
    pub(crate) fn of(&self, member: K) -> BTreeSet<String> {
        let member = self.members.get(&member);
        member.map(|member| member.channels.keys().cloned().collect()).unwrap_or_default()
    }

    /// How many channels a client has.
    pub(crate) fn count_of(&self, member: K) -> usize {
        self.members.get(&member).map_or(0, |member| member.channels.len())
    }

    /// Whether there are no subscribers.
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}

/// A notification's body: the process that sent it, the channel, and the payload.
pub(crate) fn parse(body: &[u8]) -> Option<(u32, &str, &[u8])> {
    let (pid, rest) = body.split_first_chunk::<4>()?;
    let mut texts = rest.split(|byte| *byte == 0);
    let channel = std::str::from_utf8(texts.next()?).ok()?;
    Some((u32::from_be_bytes(*pid), channel, texts.next()?))
}

/// The notifications before and after a token on the channel `post`; `None` if the token was not received. Other tokens
/// are omitted.
pub(crate) fn split_at<B: AsRef<[u8]>>(
    heard: Vec<B>,
    post: &str,
    token: Token,
) -> Option<(Vec<B>, Vec<B>)> {
    let (mut before, mut behind, mut passed) = (Vec::new(), Vec::new(), false);
    let text = token.to_string();
    for body in heard {
        match parse(body.as_ref()) {
            Some((_, channel, payload)) if channel == post => passed |= payload == text.as_bytes(),
            _ if passed => behind.push(body),
            _ => before.push(body),
        }
    }
    passed.then_some((before, behind))
}

#[cfg(test)]
mod tests;
