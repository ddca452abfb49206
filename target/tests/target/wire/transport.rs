//! PDUs, data and digests of one connection, and what ends it.

use super::*;

#[test]
fn a_connection_initialises_connects_and_moves_data() {
    run(async {
        let (target, _) = memory_target().await;
        let mut raw = Raw::open(target.address).await;
        let resp = raw.initialize().await;
        // PFV 0, CPDA 0, no digests, MAXH2CDATA 128 KiB.
        assert_eq!(resp.header[..8], [0, 0, 0, 0, 0, 0, 2, 0]);

        let mut host = Identity::default().connect(target.address).await;
        let data: Vec<u8> = (0..8192_u32).map(|index| (index / 7) as u8).collect();
        let written = host
            .io
            .execute(inline(write_sqe(1, 5, 2, true), 8192), &data)
            .await
            .ok();
        assert_eq!(written.cid, 1);
        let read = host.io.execute(read_sqe(2, 5, 2), &[]).await.ok();
        assert_eq!(read.data, data);
        let read = host.io.execute(read_sqe(3, 6, 1), &[]).await.ok();
        assert_eq!(read.data, data[4096..]);
    });
}

/// On a thread that polls, its connection polls the socket itself, a block and its command at a time.
#[test]
fn a_host_that_is_alone_is_served_as_any_other() {
    run(async {
        tokio::task::spawn_local(keep_awake(Duration::from_secs(3600)));
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        for cid in (1..=300).step_by(2) {
            let blocks = [1, 2, 5][usize::from(cid) / 100 % 3];
            let data: Vec<u8> = (0..blocks << 12)
                .map(|index| (index / 5) as u8 ^ cid as u8)
                .collect();
            let write = inline(write_sqe(cid, 7, blocks, true), blocks << 12);
            assert_eq!(host.io.execute(write, &data).await.ok().cid, cid);
            let read = host.io.execute(read_sqe(cid + 1, 7, blocks), &[]).await.ok();
            assert!(read.data == data, "of command {cid}");
        }
    });
}

#[test]
fn sqhd_counts_commands_and_wraps() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        // 32 entries; the Connect took the first.
        for expected in (2_u16..32).chain(0..3) {
            host.io.command(sqe(0x00, expected, 1, &[]), &[]).await;
            let pdu = host.io.receive().await.unwrap();
            assert_eq!(pdu.header[8..10], expected.to_le_bytes());
        }
    });
}

#[test]
fn a_large_write_is_asked_for_and_several_are_in_flight() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        let len: u32 = 1 << 20;
        let data = |cid: u16| -> Vec<u8> { (0..len).map(|index| (index / 4096) as u8 ^ cid as u8).collect() };
        for cid in 1..=3 {
            let entry = write_sqe(cid, u32::from(cid) * 256, 256, false);
            host.io.command(transport(entry, len), &[]).await;
        }
        let mut tags = Vec::new();
        for cid in 1..=3_u16 {
            let r2t = host.io.receive().await.unwrap();
            assert_eq!(r2t.pdu_type, 0x09);
            assert_eq!(r2t.header[..2], cid.to_le_bytes());
            assert_eq!(r2t.header[4..8], 0_u32.to_le_bytes());
            assert_eq!(r2t.header[8..12], len.to_le_bytes());
            tags.push(u16::from_le_bytes([r2t.header[2], r2t.header[3]]));
        }
        // Interleaved, the last command first, in pieces of the most that one PDU may carry.
        let step = 128 << 10;
        for offset in (0..len as usize).step_by(step) {
            for cid in [3_u16, 1, 2] {
                let piece = &data(cid)[offset..offset + step];
                let last = offset + step == len as usize;
                let tag = tags[usize::from(cid) - 1];
                host.io
                    .send(&h2c_data(cid, tag, offset as u32, last, piece))
                    .await;
            }
        }
        let mut done: Vec<u16> = Vec::new();
        for _ in 0..3 {
            done.push(host.io.completion().await.ok().cid);
        }
        done.sort_unstable();
        assert_eq!(done, [1, 2, 3]);
        for cid in 1..=3 {
            let read = host
                .io
                .execute(read_sqe(9, u32::from(cid) * 256, 256), &[])
                .await
                .ok();
            assert!(read.data == data(cid), "command {cid}");
        }
    });
}

/// Linux before 5.17 does not look at MAXH2CDATA.
#[test]
fn a_host_may_reply_to_a_request_for_data_in_one_piece() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        let len: u32 = 1 << 20;
        let data: Vec<u8> = (0..len).map(|index| (index / 513) as u8).collect();
        host.io
            .command(transport(write_sqe(1, 0, 256, false), len), &[])
            .await;
        let r2t = host.io.receive().await.unwrap();
        let tag = u16::from_le_bytes([r2t.header[2], r2t.header[3]]);
        host.io.send(&h2c_data(1, tag, 0, true, &data)).await;
        host.io.completion().await.ok();
        let read = host.io.execute(read_sqe(2, 0, 256), &[]).await.ok();
        assert!(read.data == data);
    });
}

#[test]
fn reads_under_way_are_bounded_by_what_they_will_hold() {
    run(async {
        let (device, faults) = Faulty::wrap(MemoryDrive::device(64 << 20));
        let (target, _) = target(device).await;
        let mut host = Identity::default().connect(target.address).await;
        faults.every(Ops::READ, Fault::Hold);
        for cid in 0..32 {
            host.io.command(read_sqe(cid, 0, 256), &[]).await;
        }
        // The ninth is the first above 8 MiB.
        faults.wait_held(9).await;
        for cid in 9..100 {
            host.admin.execute(property_get(cid, 0x1c, false), &[]).await.ok();
        }
        assert_eq!(faults.held(), 9);
        faults.clear();
        faults.release();
        for _ in 0..32 {
            assert_eq!(host.io.completion().await.ok().data.len(), 1 << 20);
        }
    });
}

/// As in a full pool, where the TRIM that makes space may come behind them.
#[test]
fn writes_that_wait_hold_up_nothing_but_large_writes_behind_them() {
    run(async {
        let (device, faults) = Faulty::wrap(MemoryDrive::device(64 << 20));
        let (target, _) = target(device).await;
        let mut host = Identity::default().connect(target.address).await;
        faults.every(Ops::WRITE, Fault::Hold);
        let len = 1 << 20;
        let data = vec![7; len as usize];
        let write = |cid| transport(write_sqe(cid, 0, 256, false), len);
        for cid in 0..16 {
            host.io.command(write(cid), &[]).await;
        }
        // One after the other, as they are asked for: the first ones wait for the device with what they have.
        let mut asked = 0;
        while asked < 9 {
            let r2t = host.io.receive().await.unwrap();
            assert_eq!(r2t.pdu_type, 0x09, "an R2T");
            let tag = u16::from_le_bytes([r2t.header[2], r2t.header[3]]);
            let cid = u16::from_le_bytes([r2t.header[0], r2t.header[1]]);
            host.io.send(&h2c_data(cid, tag, 0, true, &data)).await;
            asked += 1;
        }
        faults.wait_held(9).await;
        host.io.execute(read_sqe(20, 0, 1), &[]).await.ok();
        let small = inline(write_sqe(21, 0, 1, false), 4096);
        host.io.command(small, &[7; 4096]).await;
        faults.wait_held(10).await;
        // A completion, and no R2T before it.
        host.io.execute(read_sqe(22, 0, 1), &[]).await.ok();
        faults.clear();
        faults.release();
    });
}

#[test]
fn a_host_that_takes_no_completions_has_few_more_made() {
    run(async {
        let (device, faults) = Faulty::wrap(MemoryDrive::device(64 << 20));
        let (target, _) = target(device).await;
        let mut host = Identity::default().connect(target.address).await;
        // Beyond the data: it only counts.
        faults.every(Ops::READ, Fault::FlipBit(u64::MAX));
        for cid in 0..32 {
            host.io.command(read_sqe(cid, 0, 256), &[]).await;
        }
        until(|| faults.fault_count() > 8).await;
        for cid in 9..100 {
            host.admin.execute(property_get(cid, 0x1c, false), &[]).await.ok();
        }
        // Some lie in the sockets' buffers.
        assert!(faults.fault_count() < 24, "{} of 32", faults.fault_count());
        for _ in 0..32 {
            host.io.completion().await.ok();
        }
    });
}

#[test]
fn a_shard_travels_in_its_capsule_and_a_longer_capsule_ends_the_connection() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        let len: u32 = 136 << 10;
        let data: Vec<u8> = (0..len).map(|index| (index / 513) as u8).collect();
        host.io
            .execute(inline(write_sqe(1, 64, 34, false), len), &data)
            .await
            .ok();
        let read = host.io.execute(read_sqe(2, 64, 34), &[]).await.ok();
        assert!(read.data == data);
        let longer = vec![0; (140 << 10) as usize];
        host.io
            .command(inline(write_sqe(3, 64, 35, false), 140 << 10), &longer)
            .await;
        let term = host.io.receive().await.unwrap();
        assert_eq!(term.pdu_type, 0x03, "C2HTermReq");
    });
}

#[test]
fn header_and_data_digests_protect_both_directions() {
    run(async {
        let (target, _) = memory_target().await;
        let crc = |bytes: &[u8]| weft_proto::tcp::crc32c(bytes).to_le_bytes();
        let mut raw = Raw::open(target.address).await;
        raw.send(&ic_req(3)).await;
        let resp = raw.receive().await.unwrap();
        assert_eq!(resp.header[3], 3, "both digests");
        let with_digests = |mut entry: Vec<u8>, data: &[u8]| {
            // CH and SQE, then the header digest, then data, then its digest.
            let plen = 72 + 4 + if data.is_empty() { 0 } else { data.len() + 4 };
            entry[1] = if data.is_empty() { 0b01 } else { 0b11 };
            entry[3] = if data.is_empty() { 0 } else { 76 };
            entry[4..8].copy_from_slice(&(plen as u32).to_le_bytes());
            entry.truncate(72);
            let header_digest = crc(&entry);
            entry.extend(header_digest);
            if !data.is_empty() {
                entry.extend(data);
                entry.extend(crc(data));
            }
            entry
        };
        let data = connect_data(HOSTID, 0xffff, SUBNQN, HOSTNQN);
        raw.send(&with_digests(capsule(connect_sqe(7, 0, 31, 0), &[]), &data))
            .await;
        let pdu = raw.receive().await.unwrap();
        assert_eq!(
            (pdu.pdu_type, pdu.flags),
            (0x05, 0b01),
            "a response with a header digest"
        );
        // A damaged digest of data fails the command and not the connection.
        let mut get = with_digests(capsule(property_get(8, 0x1c, false), &[]), &[]);
        raw.send(&get).await;
        assert_eq!(raw.receive().await.unwrap().header[12], 8);
        // A damaged header ends the connection; FEI is the digest received.
        let last = get.len() - 1;
        get[last] ^= 1;
        let received = u32::from_le_bytes(get[72..76].try_into().unwrap());
        raw.send(&get).await;
        raw.expect_term_req(3, received).await;
    });
}

#[test]
fn pdus_out_of_order_or_malformed_end_that_connection_only() {
    run(async {
        let (target, _) = memory_target().await;
        let mut bystander = Identity::default().connect(target.address).await;
        let command = capsule(sqe(0x00, 1, 1, &[]), &[]);

        // (what, PDUs sent after an ICReq if any, FES, FEI)
        let cases: Vec<(&str, bool, Vec<u8>, u16, u32)> = vec![
            ("a command before ICReq", false, command.clone(), 2, 0),
            ("a second ICReq", true, ic_req(0), 2, 0),
            ("a command before Connect", true, command.clone(), 2, 0),
            (
                "data before Connect",
                true,
                h2c_data(1, 1, 0, true, &[0; 8]),
                2,
                0,
            ),
            (
                "an unknown PDU type",
                true,
                vec![0x0b, 0, 24, 0, 24, 0, 0, 0],
                1,
                0,
            ),
            ("a PDU for hosts", true, vec![0x05, 0, 24, 0, 24, 0, 0, 0], 1, 0),
            ("a wrong HLEN", true, vec![0x04, 0, 71, 0, 72, 0, 0, 0], 1, 2),
            ("a PLEN below HLEN", true, vec![0x04, 0, 72, 0, 71, 0, 0, 0], 1, 4),
            (
                "an enormous PLEN",
                true,
                vec![0x04, 0, 72, 72, 0, 0, 0, 0x7f],
                1,
                4,
            ),
            (
                "a digest nobody agreed on",
                true,
                vec![0x04, 1, 72, 0, 76, 0, 0, 0],
                1,
                1,
            ),
            (
                "a PDO inside the header",
                true,
                vec![0x04, 0, 72, 8, 80, 0, 0, 0],
                1,
                3,
            ),
            (
                "an oversized H2CData",
                true,
                vec![0x06, 0, 24, 24, 0x19, 0, 0x10, 0],
                5,
                0,
            ),
        ];
        for (what, initialize, bytes, fes, fei) in cases {
            println!("{what}");
            let mut raw = Raw::open(target.address).await;
            if initialize {
                raw.initialize().await;
            }
            raw.send(&bytes).await;
            raw.expect_term_req(fes, fei).await;
        }

        let mut raw = Raw::open(target.address).await;
        let mut unknown_format = ic_req(0);
        unknown_format[8] = 1;
        raw.send(&unknown_format).await;
        raw.expect_term_req(6, 8).await;

        bystander.io.execute(sqe(0x00, 1, 1, &[]), &[]).await.ok();
    });
}

#[test]
fn data_that_nobody_asked_for_ends_the_connection() {
    run(async {
        let (target, _) = memory_target().await;
        // (what, tag offset, data offset, bytes, FES, FEI)
        for (what, cid, tag, offset, len, fes, fei) in [
            ("an unknown command", 9, 0, 0, 4096, 1, 8),
            ("another tag", 1, 1, 0, 4096, 1, 10),
            ("a gap", 1, 0, 8, 4096, 4, 0),
            ("too much", 1, 0, 0, 16384, 4, 0),
        ] {
            println!("{what}");
            let mut host = Identity::default().connect(target.address).await;
            host.io
                .command(transport(write_sqe(1, 0, 3, false), 12288), &[])
                .await;
            let r2t = host.io.receive().await.unwrap();
            let ttag = u16::from_le_bytes([r2t.header[2], r2t.header[3]]);
            host.io
                .send(&h2c_data(cid, ttag + tag, offset, false, &vec![0; len]))
                .await;
            host.io.expect_term_req(fes, fei).await;
        }
    });
}

#[test]
fn a_cid_in_flight_twice_and_more_commands_than_entries_end_the_connection() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        // Writes that wait for their data keep their CID.
        host.io
            .command(transport(write_sqe(1, 0, 1, false), 4096), &[])
            .await;
        assert_eq!(host.io.receive().await.unwrap().pdu_type, 0x09);
        host.io
            .command(transport(write_sqe(1, 0, 1, false), 4096), &[])
            .await;
        host.io.expect_term_req(2, 0).await;

        let mut host = Identity::default().connect(target.address).await;
        for cid in 0..33 {
            host.io
                .command(transport(write_sqe(cid, 0, 1, false), 4096), &[])
                .await;
        }
        for _ in 0..32 {
            assert_eq!(host.io.receive().await.unwrap().pdu_type, 0x09);
        }
        host.io.expect_term_req(2, 0).await;
    });
}
