/** Downloads a backup of the asked member. */

import { bytes } from "./keys.js";
import { size } from "./text.js";

/** Time that a browser has to write a download to the disk, in milliseconds. */
const DOWNLOAD_MAX = 600_000;
/** A backup is padded to a multiple of this size, and its last message is the checksum. */
const ALIGNMENT = 512;
const CHECKSUM_BYTES = 32;

/**
 * Saves a backup as a file, and returns the outcome in words. Throws if it is incomplete.
 *
 * @param {Requests} requests
 * @returns {Promise<string>}
 */
export async function downloadBackup({ stream, tell }) {
  /** @type {Blob[]} */
  const pieces = [];
  let length = 0;
  let isConfirmed = false;
  const messages = stream("/v3/maintenance/snapshot", {}, (headers) => {
    isConfirmed = headers.get("tenure-freshness") === "confirmed";
  });
  for await (const { blob, remaining_bytes } of messages) {
    const piece = new Blob([/** @type {Uint8Array<ArrayBuffer>} */ (bytes(blob))]);
    length += piece.size;
    pieces.push(piece);
    tell(`${size(length)} downloaded, ${size(remaining_bytes)} remaining`);
  }
  if (pieces.at(-1)?.size !== CHECKSUM_BYTES || length % ALIGNMENT !== CHECKSUM_BYTES) throw new Error("the download ended before its checksum");

  const file = document.createElement("a");
  file.href = URL.createObjectURL(new Blob(pieces));
  file.download = `tenure-${new Date().toISOString().slice(0, 19).replaceAll(":", "-")}${isConfirmed ? "" : "-unconfirmed"}.db`;
  file.click();
  setTimeout(() => URL.revokeObjectURL(file.href), DOWNLOAD_MAX);
  return `${size(length)} saved as ${file.download}.${isConfirmed ? "" : " It is unconfirmed, so it may lack acknowledged writes. Also save one from a member with a quorum."}`;
}
