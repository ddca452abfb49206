//! Drives whose names have changed, and drives that have another user.

use std::fs;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use weft_node::config::DriveConfig;
use weft_node::local_cluster::Agents;

use crate::common::{agents, cluster, expect_refusal, folder, rewrite_config, run, serves};

fn create(path: &Path) {
    fs::File::create(path).unwrap().set_len(128 << 20).unwrap();
}

fn swap(first: &Path, second: &Path) {
    let aside = first.with_extension("aside");
    for (from, to) in [(first, &*aside), (second, first), (&aside, second)] {
        fs::rename(from, to).unwrap();
    }
}

fn restart(agents: &mut Agents, while_stopped: impl FnOnce(&Agents)) {
    agents.kill(0).unwrap();
    while_stopped(agents);
    agents.start(0).unwrap();
    agents
        .wait_until("the agent serves", |agents| serves(agents, "n1"))
        .unwrap();
}

fn wait_for_device(agents: &Agents, drive: &str, device: &Path) {
    let is_there = |agents: &Agents| {
        let shown = agents.weft_json(&["drive", "show", drive]).unwrap_or_default();
        shown["info"]["device"]
            .as_str()
            .is_some_and(|shown| Path::new(shown).canonicalize().ok() == device.canonicalize().ok())
    };
    agents
        .wait_until(&format!("{drive} is at {}", device.display()), is_there)
        .unwrap();
}

fn wait_for_health(agents: &Agents, text: &str) -> String {
    let health = |agents: &Agents| String::from_utf8(agents.weft(&["health"]).unwrap().stdout).unwrap();
    agents
        .wait_until(&format!("health says `{text}`"), |agents| {
            health(agents).contains(text)
        })
        .unwrap();
    health(agents)
}

#[test]
fn drives_keep_their_settings_and_the_cache_its_device_when_names_are_swapped() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 1, 128);
    let first = agents.list[0].config.drives[0].path.clone();
    let [second, cache] = ["second.img", "cache.img"].map(|name| folder.path().join(name));
    [&second, &cache].into_iter().for_each(|path| create(path));
    let configure = |agents: &Agents| {
        rewrite_config(agents, folder.path(), 0, |config| {
            config.engine.read_cache = Some(cache.clone());
            config
                .drives
                .push(toml::from_str(&format!("path = {second:?}\nclass = 'scm'")).unwrap());
        });
    };
    restart(&mut agents, configure);
    let add = format!(
        "drive add --agent {} --path {}",
        agents.control_addresses()[0],
        second.display()
    );
    assert_eq!(run(&agents, &add)["name"], "n1-second");

    restart(&mut agents, |_| {
        swap(&first, &second);
        swap(&second, &cache);
    });
    wait_for_device(&agents, "n1-drive1", &cache);
    wait_for_device(&agents, "n1-second", &first);
    assert!(!wait_for_health(&agents, "health").contains("drive_left_out"));
    let classes = ["n1-drive1", "n1-second"]
        .map(|name| run(&agents, &format!("drive show {name}"))["info"]["class"].clone());
    assert_eq!(classes, ["tlc", "scm"]);

    // Without its own device, the cache leaves the data drive alone, and advises nothing that would destroy it.
    restart(&mut agents, |_| fs::remove_file(&second).unwrap());
    wait_for_device(&agents, "n1-drive1", &cache);
    assert!(!wait_for_health(&agents, "it is a data drive of Weft").contains("zeroes"));
}

#[test]
fn an_image_that_another_process_has_open_is_not_overwritten_by_force() {
    let folder = folder();
    let agents = cluster(folder.path(), 1, 128);
    let path = folder.path().join("guest.img");
    create(&path);
    let guest = fs::File::options().write(true).open(&path).unwrap();
    // Both ends of the image are blank.
    guest.write_all_at(b"a guest's disk", 64 << 20).unwrap();
    let add = format!(
        "drive add --force --agent {} --path {}",
        agents.control_addresses()[0],
        path.display()
    );
    let check = format!("drive check --write --force --path {}", path.display());
    let before = fs::read(&path).unwrap();
    for line in [&add, &check] {
        expect_refusal(&agents, line, 4, "in use");
    }
    assert!(fs::read(&path).unwrap() == before);
    drop(guest);
    // A child of another test may hold the descriptor for a moment.
    let is_added = |agents: &Agents| agents.weft_ok(&Vec::from_iter(add.split(' '))).is_ok();
    agents.wait_until("the unused image is taken", is_added).unwrap();
}

/// A loop device, which is detached at the drop.
pub(crate) struct Loop(pub(crate) PathBuf);

impl Loop {
    fn of(file: &Path) -> Self {
        Self::with(file, &[])
    }

    pub(crate) fn with(file: &Path, options: &[&str]) -> Self {
        let attached = Command::new("losetup")
            .args(["--find", "--show"])
            .args(options)
            .arg(file)
            .output()
            .unwrap();
        assert!(attached.status.success(), "{attached:?}");
        Self(String::from_utf8(attached.stdout).unwrap().trim().into())
    }

    /// Gives this device's name to `file`. The kernel detaches a device when its last reader has closed it.
    fn attach_instead(&self, file: &Path) {
        assert!(
            Command::new("losetup")
                .arg("--detach")
                .arg(&self.0)
                .status()
                .unwrap()
                .success()
        );
        let attaches = |_| {
            std::thread::sleep(std::time::Duration::from_millis(20));
            Command::new("losetup")
                .arg(&self.0)
                .arg(file)
                .output()
                .unwrap()
                .status
                .success()
        };
        assert!((0..1000).any(attaches));
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.0).status();
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_block_device_is_found_by_its_label_and_an_older_copy_is_left_alone() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 1, 128);
    let original = agents.list[0].config.drives[0].path.clone();
    let [link, copy, blank] = ["link", "copy.img", "blank.img"].map(|name| folder.path().join(name));
    create(&blank);
    let blank_device = Loop::of(&blank);
    let mut device = None;
    restart(&mut agents, |agents| {
        fs::copy(&original, &copy).unwrap();
        symlink(&device.insert(Loop::of(&original)).0, &link).unwrap();
        rewrite_config(agents, folder.path(), 0, |config| {
            config.drives = vec![DriveConfig::new(link.clone())]
        });
    });
    wait_for_device(&agents, "n1-drive1", &link);

    let _copy_device = Loop::of(&copy);
    let before = fs::read(&copy).unwrap();
    restart(&mut agents, |_| {
        device = None;
        fs::remove_file(&link).unwrap();
        symlink(&blank_device.0, &link).unwrap();
    });
    wait_for_health(&agents, "an older copy of drive n1-drive1");
    assert_eq!(run(&agents, "drive show n1-drive1")["info"]["state"], "offline");

    let returned = Loop::of(&original);
    wait_for_device(&agents, "n1-drive1", &returned.0);
    assert!(fs::read(&copy).unwrap() == before && fs::read(&blank).unwrap().iter().all(|byte| *byte == 0));
    agents.kill(0).unwrap();
}

#[test]
#[ignore = "needs root and loop devices"]
fn an_older_copy_that_takes_a_kernel_name_does_not_replace_the_original() {
    copy_takes_kernel_name(false);
}

#[test]
#[ignore = ".ci/full slow: needs root and loop devices, and must keep within the agent's wait of 30 s"]
fn an_older_copy_does_not_replace_an_original_that_appears_late() {
    copy_takes_kernel_name(true);
}

fn copy_takes_kernel_name(is_original_late: bool) {
    let folder = folder();
    let mut agents = cluster(folder.path(), 1, 128);
    let original = agents.list[0].config.drives[0].path.clone();
    let copy = folder.path().join("copy.img");
    let mut device = None;
    restart(&mut agents, |agents| {
        fs::copy(&original, &copy).unwrap();
        let name = &device.insert(Loop::of(&original)).0;
        rewrite_config(agents, folder.path(), 0, |config| {
            config.drives = vec![DriveConfig::new(name.clone())]
        });
    });
    let name = device.unwrap();
    wait_for_device(&agents, "n1-drive1", &name.0);
    let before = fs::read(&copy).unwrap();
    let mut moved = None;
    restart(&mut agents, |_| {
        moved = (!is_original_late).then(|| Loop::of(&original));
        name.attach_instead(&copy);
    });
    let moved = moved.unwrap_or_else(|| {
        wait_for_health(&agents, "unless the original appears");
        Loop::of(&original)
    });
    wait_for_device(&agents, "n1-drive1", &moved.0);
    assert!(fs::read(&copy).unwrap() == before);

    // Without the agent, the doctor also names the original, and not the device that has its name.
    agents.kill(0).unwrap();
    let file = folder.path().join("n1/agent.toml");
    let said = agents
        .weft(&["doctor", "--config", file.to_str().unwrap()])
        .unwrap()
        .stdout;
    let said = String::from_utf8(said).unwrap();
    weft_message::assert_says!(said, format!("which is at {}\n", moved.0.display()));
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_drive_in_service_is_not_overwritten_through_a_loop_device() {
    let folder = folder();
    let agents = cluster(folder.path(), 1, 128);
    let device = Loop::of(&agents.list[0].config.drives[0].path);
    expect_refusal(
        &agents,
        &format!("drive check --write --force --path {}", device.0.display()),
        4,
        "has locked",
    );
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_new_cache_leaves_the_cache_of_another_agent_alone() {
    let folder = folder();
    let mut agents = cluster(folder.path(), 1, 128);
    let [other, blank] = ["other.img", "blank.img"].map(|name| folder.path().join(name));
    [&other, &blank].into_iter().for_each(|path| create(path));
    let signed = fs::File::options().write(true).open(&other).unwrap();
    signed.write_all_at(b"Weft read cache\n", 0).unwrap();
    let [_other_device, device] = [&other, &blank].map(|path| Loop::of(path));
    restart(&mut agents, |agents| {
        rewrite_config(agents, folder.path(), 0, |config| {
            config.engine.read_cache = Some(device.0.clone());
        });
    });
    wait_for_health(&agents, "name the cache by its link");
    agents.kill(0).unwrap();
    assert!(fs::read(&blank).unwrap().iter().all(|byte| *byte == 0));
}

/// Restarts the agent without its data directory, and with a drive at each of `paths`. Returns what a dry run of `weft recover`
/// prints when it refuses.
fn refusal_of_recovery(agents: &mut Agents, folder: &Path, paths: &[&Path]) -> String {
    rewrite_config(agents, folder, 0, |config| {
        config.data_dir = folder.join("reinstalled");
        config.drives = Vec::from_iter(paths.iter().map(|path| DriveConfig::new(path.to_path_buf())));
    });
    agents.start(0).unwrap();
    let recover = |agents: &Agents| agents.weft(&["recover", "--dry-run"]).unwrap();
    let refuses = |agents: &Agents| recover(agents).status.code() == Some(4);
    agents.wait_until("the recovery is refused", refuses).unwrap();
    let output = recover(agents);
    agents.kill(0).unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
#[ignore = "needs root and loop devices"]
fn recovery_neither_overlooks_a_renamed_drive_nor_takes_an_older_copy() {
    let folder = folder();
    let mut agents = agents(folder.path(), 0, 128);
    agents.set_drives(2);
    agents.add().unwrap();
    agents.form(1).unwrap();
    let [first, second] = [0, 1].map(|index| agents.list[0].config.drives[index].path.clone());
    let [blank, copy] = ["blank.img", "copy.img"].map(|name| folder.path().join(name));
    create(&blank);
    restart(&mut agents, |_| _ = fs::copy(&second, &copy).unwrap());
    wait_for_device(&agents, "n1-drive2", &second);
    agents.kill(0).unwrap();
    let devices = [&first, &second, &blank, &copy].map(|path| Loop::of(path));
    let [first, second, blank, copy] = devices.each_ref().map(|device| device.0.as_path());
    let renamed = weft_block::drive::names::stable(second).display().to_string();
    for (paths, reason) in [
        (&[blank][..], " of n1 has a label".to_owned()),
        (&[first, blank], " of n1: it is a drive of the cluster".to_owned()),
        (
            &[first, copy],
            format!(" of n1: {} of n1 is an older copy", copy.display()),
        ),
    ] {
        let said = refusal_of_recovery(&mut agents, folder.path(), paths);
        assert!(said.contains(&(renamed.clone() + &reason)), "{said}");
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_file_in_use_is_not_overwritten_through_a_loop_device_under_another_name() {
    let folder = folder();
    let agents = cluster(folder.path(), 1, 128);
    let [image, link] = ["guest.img", "link.img"].map(|name| folder.path().join(name));
    create(&image);
    fs::hard_link(&image, &link).unwrap();
    let device = Loop::of(&link);
    let check = |device: &Loop| format!("drive check --write --force --path {}", device.0.display());

    let guest = fs::File::open(&image).unwrap();
    expect_refusal(&agents, &check(&device), 4, "in use by process");
    drop(guest);

    let other = Loop::of(&image);
    let as_other = format!("in use as {}", other.0.display());
    expect_refusal(&agents, &check(&device), 4, &as_other);
    [&image, &link].into_iter().try_for_each(fs::remove_file).unwrap();
    expect_refusal(&agents, &check(&device), 4, &as_other);
    drop(other);

    // A mounted file system has its device open in this way.
    let upper = Loop::of(&device.0);
    let mut exclusive = fs::File::options();
    exclusive
        .read(true)
        .custom_flags(rustix::fs::OFlags::EXCL.bits() as i32);
    let _mounted = exclusive.open(&device.0).unwrap();
    expect_refusal(&agents, &check(&upper), 4, "mounted or held");
}
