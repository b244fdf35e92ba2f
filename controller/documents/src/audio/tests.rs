//! Decodes recordings that are built here, and the one of the tutorial.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rusty_opus::{Application, OpusEncoder};

use super::container::encode_chunk;
use super::*;

/// Its first seconds.
const REPORT: &[u8] = include_bytes!("../../../../docs/examples/night-report.mp3")
    .split_at(8000)
    .0;
const SECOND: usize = DECODED_AUDIO_SAMPLE_RATE_HZ as usize;

fn tone(hertz: usize, rate: u32, at: usize) -> f32 {
    let turn = (at * hertz % rate as usize) as f32 / rate as f32;
    (turn * std::f32::consts::TAU).sin() * 10_000.0
}

/// `format` has the 16-bit fields of the chunk `fmt `.
fn wav(format: &[u16], sound: &[u8]) -> Vec<u8> {
    let format: Vec<u8> = format.iter().flat_map(|x| x.to_le_bytes()).collect();
    let content = [
        &b"WAVE"[..],
        &encode_chunk(b"fmt ", &format),
        &encode_chunk(b"data", sound),
    ];
    encode_chunk(b"RIFF", &content.concat())
}

/// One second of 200 Hz, with a gain for each channel.
fn stereo(rate: u16, gains: [f32; 2]) -> Vec<u8> {
    let frame = |at| gains.map(|gain| (gain * tone(200, rate.into(), at)) as i16);
    let sound = (0..rate.into()).flat_map(frame).flat_map(i16::to_le_bytes);
    wav(&[1, 2, rate, 0, 0, 0, 4, 16], &sound.collect::<Vec<_>>())
}

/// The same as a browser records it: neither the segment nor its clusters have a length.
fn webm() -> Vec<u8> {
    let element = |id: &[u8], content: &[u8]| {
        [id, &(0x4000 | content.len() as u16).to_be_bytes(), content].concat()
    };
    let unbounded = |id: &[u8]| [id, b"\x01\xff\xff\xff\xff\xff\xff\xff"].concat();
    let track = [
        b"\xd7\x81\x01\x73\xc5\x81\x01\x83\x81\x02\x86\x86A_OPUS".to_vec(),
        element(b"\x63\xa2", b"OpusHead\x01\x01\x38\x01\x80\xbb\0\0\0\0\0"),
        element(b"\xe1", b"\xb5\x84\x47\x3b\x80\0\x9f\x81\x01"),
    ];
    let mut file = vec![
        element(b"\x1a\x45\xdf\xa3", b"\x42\x82\x84webm"),
        unbounded(b"\x18\x53\x80\x67"),
        element(b"\x15\x49\xa9\x66", b"\x4d\x80\x81a\x57\x41\x81a"),
        element(b"\x16\x54\xae\x6b", &element(b"\xae", &track.concat())),
    ];
    let mut encoder = OpusEncoder::new(48_000, 1, Application::Audio).unwrap();
    let sound: Vec<f32> = (0..960)
        .map(|at| tone(200, 48_000, at) / 32_768.0)
        .collect();
    for ms in (0..1000_u16).step_by(20) {
        let mut packet = [0; 1275];
        let length = encoder.encode(&sound, sound.len(), &mut packet).unwrap();
        file.push(unbounded(b"\x1f\x43\xb6\x75"));
        file.push(element(b"\xe7", &ms.to_be_bytes()));
        file.push(element(
            b"\xa3",
            &[b"\x81\0\0\x80", &packet[..length]].concat(),
        ));
    }
    file.concat()
}

#[track_caller]
fn assert_tone(samples: &[i16]) {
    for (at, sample) in (1000..).zip(&samples[1000..15_000]) {
        let error = (f32::from(*sample) - tone(200, DECODED_AUDIO_SAMPLE_RATE_HZ, at)).abs();
        // What a shift by two samples changes.
        assert!(error < 1600.0, "{error} at {at}");
    }
}

#[test]
fn every_sample_rate_gives_the_same_sound_even_in_one_file() {
    let files = [8_000, 16_000, 22_050, 48_000].map(|rate| stereo(rate, [1.0; 2]));
    let samples = decode_samples(&files.concat()).unwrap();
    assert_eq!(samples.len(), 4 * SECOND);
    samples.chunks(SECOND).for_each(assert_tone);
}

#[test]
fn an_inverted_or_silent_channel_does_not_cancel_the_other() {
    for gains in [[1.0, -1.0], [1.1, -0.9], [0.0, 2.0]] {
        assert_tone(&decode_samples(&stereo(16_000, gains)).unwrap());
    }
}

#[test]
fn a_wav_file_is_read_to_the_real_end_of_its_sound() {
    let mut file = stereo(16_000, [1.0; 2]);
    let expected = decode_samples(&file).unwrap();
    let tagged = [&file[..], &encode_chunk(b"LIST", b"INFO")].concat();
    assert_eq!(decode_samples(&tagged).unwrap(), expected);
    for length in [0, 4096, 0x7fff_f000, u32::MAX] {
        file[4..8].copy_from_slice(&length.to_le_bytes());
        file[40..44].copy_from_slice(&length.to_le_bytes());
        assert_eq!(decode_samples(&file).unwrap(), expected, "{length}");
    }
}

#[test]
fn a_browsers_recording_is_read_whole_cut_or_joined() {
    let file = webm();
    let whole = decode_samples(&file).unwrap();
    assert_eq!(whole.len(), SECOND - 104);
    // The encoder shifts the phase, so compare from where the wave rises through zero.
    let rise = (800..)
        .find(|at| whole[*at - 1] < 0 && whole[*at] >= 0)
        .unwrap();
    assert_tone(&whole[rise - 800..]);
    assert_eq!(
        decode_samples(&file[..file.len() - 5]).unwrap(),
        whole[..whole.len() - 320]
    );
    assert_eq!(decode_samples(&file.repeat(2)).unwrap(), whole.repeat(2));
}

#[test]
fn joined_mp3_files_are_read_to_the_end() {
    let picture = [&b"ID3\x03\0\0\0\0\0\x78"[..], &b"\xff\xfb\x90".repeat(40)].concat();
    // Empty frames of 24 ms, at another rate and in stereo.
    let mut silence = [&b"\xff\xfb\x14\0"[..], &[0; 92]].concat().repeat(43);
    // The first one says that 42 follow.
    silence[36..48].copy_from_slice(b"Xing\0\0\0\x01\0\0\0\x2a");
    let joined = decode_samples(&[&silence, &picture, REPORT].concat()).unwrap();
    let expected = SECOND + decode_samples(REPORT).unwrap().len();
    assert!(joined.len().abs_diff(expected) < SECOND / 4);
}

#[test]
fn gsm_gives_the_samples_of_libgsm() {
    let next = |x: &u32| Some(x.wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
    let random = std::iter::successors(next(&1), next).map(|x| (x >> 24) as u8);
    let blocks: Vec<u8> = random.take(65 * 200).collect();
    let samples =
        decode_samples(&wav(&[0x31, 1, 16_000, 0, 3250, 0, 65, 0, 2, 320], &blocks)).unwrap();
    // From libsndfile, which contains libgsm.
    let checksum: i64 = (1..).zip(samples).map(|(at, x)| at * i64::from(x)).sum();
    assert_eq!(checksum, -2_627_044_987_136);
}

#[test]
fn adpcm_is_decoded() {
    // It begins at 1000, and each difference is 0.
    let block = [&1000_i16.to_le_bytes()[..], &[0; 254]].concat();
    let file = wav(&[0x11, 1, 16_000, 0, 8110, 0, 256, 4, 2, 505], &block);
    assert_eq!(decode_samples(&file).unwrap(), [1000; 505]);
}

#[test]
fn other_files_and_codecs_are_refused() {
    assert!(matches!(decode_samples(b"no sound"), Err(Error::Format)));
    let g722 = wav(&[0x28f, 1, 16_000, 0, 8000, 0, 1, 4, 0], &[0; 100]);
    assert!(matches!(decode_samples(&g722), Err(Error::Codec)));
}

#[test]
fn a_recording_that_is_cut_anywhere_gives_its_beginning_or_an_error() {
    let mut random = StdRng::seed_from_u64(1);
    for file in [stereo(16_000, [1.0; 2]), webm()] {
        let whole = decode_samples(&file).unwrap();
        for end in (0..150).chain((0..30).map(|_| random.random_range(0..file.len()))) {
            match decode_samples(&file[..end]) {
                Ok(start) => assert!(whole.starts_with(&start), "{end}"),
                Err(error) => assert!(end < 600, "{end}: {error}"),
            }
        }
    }
}

#[test]
fn a_word_is_told_from_silence_noise_and_the_tones_of_a_telephone() {
    let mut random = StdRng::seed_from_u64(1);
    let noise: Vec<f32> = (0..6 * SECOND)
        .map(|_| random.random_range(-500.0..500.0))
        .collect();
    let pulse = |at: usize, length: usize| f32::from(at % SECOND < length);
    let backgrounds: [&dyn Fn(usize) -> f32; 6] = [
        &|_| 8.0,
        &|at| noise[at],
        &|at| tone(50, DECODED_AUDIO_SAMPLE_RATE_HZ, at).clamp(-300.0, 300.0),
        &|at| pulse(at, 5000) * tone(450, DECODED_AUDIO_SAMPLE_RATE_HZ, at) + noise[at] / 10.0,
        &|at| {
            pulse(at, 3000)
                * (tone(697, DECODED_AUDIO_SAMPLE_RATE_HZ, at)
                    + tone(1209, DECODED_AUDIO_SAMPLE_RATE_HZ, at))
        },
        &|at| pulse(at, 100) * noise[at] * 20.0,
    ];
    let word = &decode_samples(REPORT).unwrap()[..SECOND * 2 / 5];
    for (number, background) in backgrounds.into_iter().enumerate() {
        for (gain, expected) in [(0.0, false), (0.5, true)] {
            let spoken = |at: usize| word.get(at.wrapping_sub(SECOND / 2)).copied().unwrap_or(0);
            let mixed = |at| (background(at) + gain * f32::from(spoken(at))) as i16;
            let sound: Vec<u8> = (0..noise.len())
                .map(mixed)
                .flat_map(i16::to_le_bytes)
                .collect();
            assert_eq!(may_have_speech(&sound), expected, "background {number}");
        }
    }
}
