//! The encoding of a [`PeerIdentity`]. The handshake's frame limits its size.
//!
//! ```text
//! u64 member | u64 founding id | u8 is founder | u8 is empty
//! | u32 count | count times: u64 member
//! | u32 count | count times: u64 member | u64 directory
//! | u32 count | count times: u64 member | u32 count | count times: u32 length | address
//! | u8 is current leader | u64 incarnation | u8 is standalone | u32 cluster version
//! ```

use kvraft_base::{DecodeError, MemberId, Reader, Writer};

use super::PeerIdentity;

/// The maximum length of a decoded list, which bounds memory use. Real lists are far shorter.
const LIST_LENGTH_MAX: usize = 256;

impl PeerIdentity {
    /// Appends the encoded identity to `writer`.
    pub fn encode(&self, writer: &mut Writer) {
        writer.u64(self.member.0).u64(self.founding).bool(self.is_founder).bool(self.is_empty);
        writer.count(self.members.len());
        for id in &self.members {
            writer.u64(id.0);
        }
        writer.count(self.directories.len());
        for (id, directory) in &self.directories {
            writer.u64(id.0).u64(*directory);
        }
        writer.count(self.addresses.len());
        for (id, addresses) in &self.addresses {
            writer.u64(id.0).count(addresses.len());
            for address in addresses {
                writer.bytes(address.as_bytes());
            }
        }
        writer.bool(self.is_current_leader);
        writer.u64(self.incarnation).bool(self.is_standalone);
        writer.u32(self.version);
    }

    /// Decodes an identity.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            member: decode_id(reader)?,
            founding: reader.u64("founding id")?,
            is_founder: reader.bool("is founder")?,
            is_empty: reader.bool("is empty")?,
            members: decode_list(reader, decode_id)?,
            directories: decode_list(reader, |reader| {
                Ok((decode_id(reader)?, reader.u64("directory")?))
            })?,
            addresses: decode_list(reader, |reader| {
                Ok((decode_id(reader)?, decode_list(reader, decode_address)?))
            })?,
            is_current_leader: reader.bool("is current leader")?,
            incarnation: reader.u64("incarnation")?,
            is_standalone: reader.bool("is standalone")?,
            version: reader.u32("cluster version")?,
        })
    }
}

fn decode_list<T, List: FromIterator<T>>(
    reader: &mut Reader,
    decode: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<List, DecodeError> {
    let what = "list of a peer identity";
    let count = reader.count(what, 4)?;
    if count > LIST_LENGTH_MAX {
        let value = count as u64;
        let limit = LIST_LENGTH_MAX as u64;
        return Err(DecodeError::TooLarge { what, value, limit });
    }
    (0..count).map(|_| decode(reader)).collect()
}

fn decode_id(reader: &mut Reader) -> Result<MemberId, DecodeError> {
    reader.u64("member id").map(MemberId)
}

fn decode_address(reader: &mut Reader) -> Result<String, DecodeError> {
    let bytes = reader.bytes("address")?;
    let invalid = |_| DecodeError::Unknown { what: "address", value: bytes.len() as u64 };
    String::from_utf8(bytes.to_vec()).map_err(invalid)
}
