//! The math functions that SQLite calls instead of the C library's (`patches/quorate_math.h`).
//!
//! Indexes store their results, so these are part of the format. `libm` computes them with basic
//! IEEE 754 operations, which give the same bits on every processor.

macro_rules! export {
    ($($symbol:ident = $function:ident($($argument:ident),+);)+) => {$(
        // SAFETY: nothing else defines symbols with this prefix.
        #[unsafe(no_mangle)]
        extern "C" fn $symbol($($argument: f64),+) -> f64 {
            libm::$function($($argument),+)
        }
    )+};
}

export! {
    quorate_acos = acos(x);
    quorate_acosh = acosh(x);
    quorate_asin = asin(x);
    quorate_asinh = asinh(x);
    quorate_atan = atan(x);
    quorate_atan2 = atan2(y, x);
    quorate_atanh = atanh(x);
    quorate_cos = cos(x);
    quorate_cosh = cosh(x);
    quorate_exp = exp(x);
    quorate_log = log(x);
    quorate_log10 = log10(x);
    quorate_log2 = log2(x);
    quorate_pow = pow(x, y);
    quorate_sin = sin(x);
    quorate_sinh = sinh(x);
    quorate_tan = tan(x);
    quorate_tanh = tanh(x);
}
