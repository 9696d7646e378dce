// Files for the member's page, made by the browser itself.
import { browser } from "./browser.js";

const studio = await browser.newPage();

// A drawn landscape, as a JPEG or of another type.
export async function picture(seed, width = 640, type = "image/jpeg") {
  const url = await studio.evaluate(([seed, width, type]) => {
    const canvas = Object.assign(document.createElement("canvas"), { width, height: width * 0.75 });
    const pen = canvas.getContext("2d");
    pen.scale(width / 100, width / 100);
    const discs = [[50, 0, 200, 78], [20 + (seed * 23) % 60, 22, 9, 94], [(seed * 37) % 100, 105, 65, 48], [(seed * 61) % 100, 140, 85, 30]];
    for (const [x, y, radius, light] of discs) {
      pen.fillStyle = `hsl(${seed * 47 + light} 40% ${light}%)`;
      pen.beginPath();
      pen.arc(x, y, radius, 0, 7);
      pen.fill();
    }
    return canvas.toDataURL(type);
  }, [seed, width, type]);
  return Buffer.from(url.split(",")[1], "base64");
}

const hex = (digits) => Buffer.from(digits.replaceAll(" ", ""), "hex");

// A JPEG as a camera writes it when held upright: with a preview of 160 by 120 that has to be turned.
export async function photo(seed) {
  const preview = await picture(seed, 160);
  const head = hex("ffd8 ffe1 0000 457869660000 4d4d002a00000008 0001 011200030000000100060000 0000001a" +
    "0002 020100040000000100000038 020200040000000100000000 00000000");
  head.writeUInt16BE(head.length - 4 + preview.length, 4);
  head.writeUInt32BE(preview.length, head.length - 8);
  return Buffer.concat([head, preview, (await picture(seed)).subarray(2)]);
}

// A GIF that claims 65,535 by 65,535 pixels.
export const bomb = hex("474946383961 ffffffff 800000 000000ffffff 2c00000000ffffffff00 0202440100 3b");

// Ten minutes of silence.
export function sound() {
  const file = Buffer.alloc(44 + 600 * 8000, 128);
  hex("52494646 00000000 57415645 666d7420 10000000 01000100 401f0000 401f0000 01000800 64617461").copy(file);
  file.writeUInt32LE(file.length - 8, 4);
  file.writeUInt32LE(file.length - 44, 40);
  return file;
}

export async function film() {
  return Buffer.from(await studio.evaluate(async () => {
    const [canvas, parts] = [document.createElement("canvas"), []];
    const pen = canvas.getContext("2d");
    const recorder = new MediaRecorder(canvas.captureStream());
    recorder.ondataavailable = ({ data }) => data.size > 0 && parts.push(data);
    recorder.start(100);
    for (let frame = 0; parts.length < 8; frame++) {
      pen.fillStyle = `hsl(${frame * 5} 50% 50%)`;
      pen.fillRect(0, 0, 300, 150);
      await new Promise(requestAnimationFrame);
    }
    await new Promise((resolve) => ((recorder.onstop = resolve), recorder.stop()));
    return [...new Uint8Array(await new Blob(parts).arrayBuffer())];
  }));
}

export async function letter() {
  await studio.setContent("<h1>A letter</h1>");
  return studio.pdf();
}
