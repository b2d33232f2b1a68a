/* Redirects SQLite's calls of the C library to the functions of math.rs. */
double quorate_acos(double);
#undef acos
#define acos quorate_acos
double quorate_acosh(double);
#undef acosh
#define acosh quorate_acosh
double quorate_asin(double);
#undef asin
#define asin quorate_asin
double quorate_asinh(double);
#undef asinh
#define asinh quorate_asinh
double quorate_atan(double);
#undef atan
#define atan quorate_atan
double quorate_atan2(double, double);
#undef atan2
#define atan2 quorate_atan2
double quorate_atanh(double);
#undef atanh
#define atanh quorate_atanh
double quorate_cos(double);
#undef cos
#define cos quorate_cos
double quorate_cosh(double);
#undef cosh
#define cosh quorate_cosh
double quorate_exp(double);
#undef exp
#define exp quorate_exp
double quorate_log(double);
#undef log
#define log quorate_log
double quorate_log10(double);
#undef log10
#define log10 quorate_log10
double quorate_log2(double);
#undef log2
#define log2 quorate_log2
double quorate_pow(double, double);
#undef pow
#define pow quorate_pow
double quorate_sin(double);
#undef sin
#define sin quorate_sin
double quorate_sinh(double);
#undef sinh
#define sinh quorate_sinh
double quorate_tan(double);
#undef tan
#define tan quorate_tan
double quorate_tanh(double);
#undef tanh
#define tanh quorate_tanh
