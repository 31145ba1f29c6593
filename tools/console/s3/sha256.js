// SHA-256 (FIPS 180-4) and HMAC (RFC 2104), on arrays of bytes.
// Browsers offer crypto.subtle only over HTTPS and on localhost, so the console cannot rely on it.

const SHA256_BLOCK_BYTES = 64;
const PRIMES = firstPrimes(64);
const ROUND_CONSTANTS = PRIMES.map((prime) => fractionBits(Math.cbrt(prime)));
const INITIAL_HASH = PRIMES.slice(0, 8).map((prime) => fractionBits(Math.sqrt(prime)));

function firstPrimes(count) {
  const primes = [];
  for (let number = 2; primes.length < count; number++) {
    if (primes.every((prime) => number % prime !== 0)) {
      primes.push(number);
    }
  }
  return primes;
}

/** Return the first 32 bits after the binary point. `| 0` makes a number a 32-bit integer. */
function fractionBits(number) {
  return ((number % 1) * 2 ** 32) | 0;
}

function rotateRight(word, bits) {
  return (word >>> bits) | (word << (32 - bits));
}

/** Append a 1 bit, zeros and the length in bits, so that the message fills whole blocks (5.1.1). */
function padMessage(message) {
  const blocks = Math.ceil((message.length + 1 + 8) / SHA256_BLOCK_BYTES);
  const bytes = new Uint8Array(blocks * SHA256_BLOCK_BYTES);
  bytes.set(message);
  bytes[message.length] = 0x80;
  const padded = new DataView(bytes.buffer);
  padded.setUint32(bytes.length - 4, message.length * 8);
  return padded;
}

/** Expand the 16 words of the block at `offset` to 64 words (6.2.2, step 1). */
function messageSchedule(padded, offset) {
  const words = new Int32Array(64);
  for (let i = 0; i < 16; i++) {
    words[i] = padded.getInt32(offset + 4 * i);
  }
  for (let i = 16; i < 64; i++) {
    const x = words[i - 15];
    const y = words[i - 2];
    const sigma0 = rotateRight(x, 7) ^ rotateRight(x, 18) ^ (x >>> 3);
    const sigma1 = rotateRight(y, 17) ^ rotateRight(y, 19) ^ (y >>> 10);
    words[i] = words[i - 16] + sigma0 + words[i - 7] + sigma1;
  }
  return words;
}

/** Mix a block's message schedule into the hash (6.2.2, steps 2 to 4). */
function compressBlock(hash, words) {
  let [a, b, c, d, e, f, g, h] = hash;
  for (let i = 0; i < 64; i++) {
    const sum0 = rotateRight(a, 2) ^ rotateRight(a, 13) ^ rotateRight(a, 22);
    const sum1 = rotateRight(e, 6) ^ rotateRight(e, 11) ^ rotateRight(e, 25);
    const choice = (e & f) ^ (~e & g);
    const majority = (a & b) ^ (a & c) ^ (b & c);
    const t1 = h + sum1 + choice + ROUND_CONSTANTS[i] + words[i];
    const t2 = sum0 + majority;
    h = g;
    g = f;
    f = e;
    e = (d + t1) | 0;
    d = c;
    c = b;
    b = a;
    a = (t1 + t2) | 0;
  }
  return [a, b, c, d, e, f, g, h].map((word, i) => (word + hash[i]) | 0);
}

function sha256(message) {
  const padded = padMessage(message);
  let hash = INITIAL_HASH;
  for (let offset = 0; offset < padded.byteLength; offset += SHA256_BLOCK_BYTES) {
    hash = compressBlock(hash, messageSchedule(padded, offset));
  }
  return hash.flatMap((word) => [24, 16, 8, 0].map((bits) => (word >>> bits) & 0xff));
}

function hmac(key, message) {
  const block = new Uint8Array(SHA256_BLOCK_BYTES);
  block.set(key.length > SHA256_BLOCK_BYTES ? sha256(key) : key);
  const innerKey = block.map((byte) => byte ^ 0x36);
  const outerKey = block.map((byte) => byte ^ 0x5c);
  return sha256([...outerKey, ...sha256([...innerKey, ...message])]);
}
