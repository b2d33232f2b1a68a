SELECT unixepoch(placed) / 3600 * 3600 AS time, item AS metric, count(*) AS orders
FROM orders
WHERE placed BETWEEN datetime($__timeFrom()) AND datetime($__timeTo())
GROUP BY 1, 2
ORDER BY 1
